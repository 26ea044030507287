"""Describes the calls that `Client` and `AsyncClient` inherit."""

import inspect
from collections.abc import Callable, Iterable
from typing import Any

from ._described import Described, Items, Mode, Steps, call, stream
from ._feed import Queue, Snapshot, Subscription, follow
from ._indexes import Index
from ._native import Call, Entry
from ._operations import expiry
from ._results import Change, Counted, IndexInfo, Listing, Resolved, Written
from ._types import UNSET, Consistency, Data, Duration, Moment, Unset


def _events(_: Call[Any], batch: list[Any]) -> list[Change | Resolved]:
    return [Resolved(event) if isinstance(event, int) else Change(*event) for event in batch]


class SharedCalls(Described[Mode]):
    """The feed, indexes, the setup of a service, and the small operations."""

    @stream
    def watch(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        with_snapshot: bool = False,
        with_before: bool = False,
        keys_only: bool = False,
    ) -> Items[Change | Resolved]:
        """Yields the changes of a range, and the versions up to which all have arrived.

        The watch opens when you iterate, and the first `Resolved` names its start. It waits out
        outages, after which changes above the last `Resolved` may come again. Leaving the loop or
        cancelling its wait ends it.

        Args:
            prefix: Restricts the range to keys that begin with it.
            start: The first key of the range.
            end: The first key after the range.
            after: Starts above this version instead of now, within the keyspace's history.
            with_snapshot: Instead of `after`: starts with the range's entries, as changes.
            with_before: Also reports the entry that each change replaced.
            keys_only: Leaves the values empty.
        """
        flags: dict[str, object] = {
            "with_snapshot": with_snapshot,
            "with_before": with_before,
            "keys_only": keys_only,
        }
        watch = self._named("watch", None, flags, prefix=prefix, start=start, end=end, after=after)
        return follow(self._calls, watch, _events)

    def subscribe(self, name: str) -> Subscription[Mode]:
        """Returns a subscription, to create or to iterate over. The name is checked on use."""
        return Subscription(self._calls, self._mode, name)

    def queue(self, name: str) -> Queue[Mode]:
        """Returns a queue, to create, to push to or to iterate over. The name is checked on use.

        In a cluster with several rings, it is in the ring of this client's keyspace.
        """
        return Queue(self._calls, self._mode, name)

    def _snapshot(self, timeout: Duration | None) -> Steps[Snapshot[Mode]]:
        version = yield self._named("snapshot", timeout, {})
        return Snapshot(self._calls, self._mode, version)

    @call
    def create_keyspace(
        self,
        name: str,
        *,
        entity: str = "whole",
        history: Duration | None = None,
        ring: str | None = None,
        timeout: Duration | None = None,
    ) -> Steps[bool]:
        """Creates a keyspace, which needs the role `operate`. Returns false if it exists.

        Args:
            entity: The part of a key that selects its shard: `whole`, `delimiter:/` or `prefix:8`.
                An existing keyspace with another rule raises an error.
            history: How long old versions stay readable. An existing keyspace with a shorter
                history raises an error.
            ring: The ring that holds its keys. With several rings, a new keyspace must name one.
                An existing keyspace in another ring than the named one raises an error.
            timeout: The timeout of the whole call. Without it, each step has the client's.
        """
        arguments: dict[str, object] = {"name": name, "entity": entity}
        creating = self._named("createKeyspace", timeout, arguments, history=history, ring=ring)
        return bool((yield creating))

    @call
    def create_index(
        self,
        name: str,
        fields: Iterable[str],
        *,
        match: str | None = None,
        on_progress: Callable[[IndexInfo], object] | None = None,
        timeout: Duration | None = None,
    ) -> Steps[IndexInfo]:
        """Declares an index of this keyspace, and waits until it is filled. Writes go on meanwhile.

        A program may repeat this at every start. Another definition under the same name raises
        `ConflictError`. A keyspace has at most eight indexes.

        Args:
            fields: One to four, each a member of the JSON value as in `"$.author"`, a part of the
                key as in `"key[2]"`, or `"entity"`. A key that lacks one is not in the index.
            match: Only keys of this pattern, in which `*` is any one part: `"*/member/*"`.
            on_progress: A plain function that gets the index's state after each look at it.
            timeout: The longest wait, after which `IndexNotFilledError` is raised while the filling
                goes on. By default, none.
        """
        if isinstance(fields, str | bytes | set | frozenset):
            raise TypeError('fields must be a list, such as ["$.author"]')
        arguments: dict[str, object] = {"name": name, "fields": [*fields]}
        opening = self._named("createIndex", timeout, arguments, match=match)
        try:
            yield opening
            while True:
                info = IndexInfo(*(yield self._named("next", None, {"number": opening.id})))
                if on_progress is not None and inspect.iscoroutine(result := on_progress(info)):
                    result.close()
                    raise TypeError("on_progress is not awaited: pass a plain function")
                if info.filled:
                    return info
        finally:
            opening.cancel()

    def index(self, name: str) -> Index[Mode]:
        """Returns an index of this keyspace, to query. The name is checked on use."""
        return Index(self._calls, self._mode, name)

    @call
    def indexes(self, *, timeout: Duration | None = None) -> Steps[list[IndexInfo]]:
        """Returns the indexes of this keyspace, and how far each is filled."""
        return [IndexInfo(*info) for info in (yield self._named("indexes", timeout, {}))]

    @call
    def drop_index(self, name: str, *, timeout: Duration | None = None) -> Steps[bool]:
        """Drops an index, and leaves the keys as they are. Returns false if it does not exist."""
        return bool((yield self._named("dropIndex", timeout, {"name": name})))

    @call
    def append(
        self,
        prefix: Data,
        value: Data,
        *,
        counter: Data,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        timeout: Duration | None = None,
    ) -> Steps[int]:
        """Stores a value under the prefix and the counter's next number, and returns that number.

        Numbers have no gaps, and rise in the order of the commits. If the new key exists, the
        counter is behind its keys: nothing is written, and `ConditionFailedError` is raised.

        Args:
            prefix: The key up to its number, which gets 20 digits, as from the function `key`.
            counter: The key that holds the last number. It must share the prefix's entity.
            ttl: Time until the value expires. The counter keeps its own expiry.
            expires_at: Instead of `ttl`: when the value expires; see `put`.
            timeout: Replaces the client's timeout, retries included.
        """
        append = ("append", prefix, (value, counter), ttl, expiry(expires_at), False, None, None)
        return int((yield self._calls.write(append, timeout)))

    @call
    def touch(
        self,
        key: Data,
        ttl: Duration | None,
        *,
        expires_at: Moment | None = None,
        timeout: Duration | None = None,
    ) -> Steps[Written]:
        """Sets a key's TTL, or removes it with `None`. The result is false if the key is absent.

        The key keeps its value, and gets a new version. To set a time instead, pass `None` and
        `expires_at`; see `put`.
        """
        touch = ("touch", key, None, ttl, expiry(expires_at), False, None, None)
        return Written(*(yield self._calls.write(touch, timeout)))

    @call
    def get_and_put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        timeout: Duration | None = None,
    ) -> Steps[Entry | None]:
        """Writes like `put`, and returns the entry that it replaced."""
        arguments: dict[str, object] = {"key": key, "value": value}
        putting = self._named(
            "getAndPut", timeout, arguments, ttl=ttl, expires_at=expiry(expires_at)
        )
        replaced: Entry | None = yield putting
        return replaced

    @call
    def get_and_delete(self, key: Data, *, timeout: Duration | None = None) -> Steps[Entry | None]:
        """Deletes a key, and returns its entry. Of concurrent callers, only one gets it."""
        deleted: Entry | None = yield self._named("getAndDelete", timeout, {"key": key})
        return deleted

    @call
    def increment_within(
        self,
        key: Data,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        timeout: Duration | None = None,
    ) -> Steps[int | None]:
        """Adds like `increment`, unless the sum would be below `min` or above `max`.

        Returns the new value, or `None` if nothing changed. Test with `is None`, since 0 is false.
        """
        arguments: dict[str, object] = {"key": key, "by": by}
        options = {"min": min, "max": max, "ttl": ttl, "expires_at": expiry(expires_at)}
        adding = self._named("incrementWithin", timeout, arguments, **options)
        total: int | None = yield adding
        return total

    @call
    def try_increment(
        self,
        key: Data,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        timeout: Duration | None = None,
    ) -> Steps[Counted]:
        """Adds like `increment_within`, and also returns the key's expiry, as a rate limiter needs.

        The result is false if nothing was added. Even then, a key without an expiry gets `ttl`, so
        a limit always ends.
        """
        arguments: dict[str, object] = {"key": key, "by": by}
        options = {"min": min, "max": max, "ttl": ttl, "expires_at": expiry(expires_at)}
        adding = self._named("tryIncrement", timeout, arguments, **options)
        return Counted(*(yield adding))

    @call
    def list(
        self,
        *,
        limit: int,
        cursor: str | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        any_replica: bool = False,
        after_write: str | Unset | None = UNSET,
        timeout: Duration | None = None,
    ) -> Steps[Listing]:
        """Reads one page of a range, at the newest version. See `scan` for the other arguments.

        Args:
            limit: The most items to return, from 1 to 10,000.
            cursor: The `cursor` of the previous page. It does not expire.
            consistency: As for `Client.get`, if up to 1,000 keys are read from one shard. Other
                lists are linearizable, and none follows the client's default.
            max_staleness: Likewise.
            any_replica: Likewise.
            after_write: Likewise.
        """
        keys, options = (start, end, prefix), (limit, reverse, keys_only, None, None)
        mark = None if after_write is UNSET else after_write or ""
        freshness = (consistency, max_staleness, any_replica, mark)
        return Listing(*(yield self._calls.listing(keys, options, cursor, freshness, timeout)))
