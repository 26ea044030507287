"""Defines the client for asyncio. A test keeps its calls and docstrings equal to `Client`'s."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, Literal, Self, TypeVar, overload

from ._base import BaseClient, batch_call, batch_result, cached_call, key_list
from ._described import Async, iterate_async, run_async
from ._errors import CoracleError, note_earlier_steps
from ._feed import Snapshot
from ._locks import AsyncElection, AsyncLock, PendingLock
from ._mailboxes import answer, answer_all, close_if_unused
from ._native import Entry, Item
from ._operations import Delete, Increment, Operation, Put, condition, expiry
from ._pipeline import Pipeline
from ._ranges import range_to_delete
from ._results import BatchResult, DeletedRange, DeleteProgress, Page, Stats, Written
from ._scans import scan_items
from ._shared import SharedCalls
from ._transactions import AsyncTransaction, transact_async
from ._types import UNSET, Consistency, Data, Duration, Moment, Unset

T = TypeVar("T")


class AsyncClient(BaseClient, SharedCalls[Async]):
    """A client of a Coracle cluster for asyncio.

    Create one and share it among tasks, event loops and forked processes. It connects at the
    first call, and retries each call through failovers until its timeout. A write is applied at
    most once. A failed call raises `CoracleError`.

    Cancelling a write, as `asyncio.timeout` does, leaves its outcome unknown. With `timeout=`, the
    error reports the outcome.
    """

    _mode = Async

    async def get(
        self,
        key: Data,
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        any_replica: bool | None = None,
        at: int | None = None,
        after_write: str | Unset | None = UNSET,
        cached: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Entry | None:
        """Reads a key. Returns `None` if it is absent or expired.

        Args:
            consistency: What the read must see. By default, every acknowledged write.
            max_staleness: Instead of `consistency`: the read may miss writes younger than this.
            any_replica: Sends even a linearizable read to the nearest replica.
            at: Reads the state as of this version, within the keyspace's history.
            after_write: The `mark` of a write that the read must include; the nearest replica
                that has it answers. With `None` or a damaged mark, the leader does. It replaces
                the client's consistency. Marks are not signed: an old or forged one allows a
                read as stale as `"any"`, so pass no user's mark when reading their permissions.
            cached: Instead of all those: allows an answer from this process's memory, which lacks
                no write older than this (at least 1 s) and none of this client. The first such
                read opens a watch of the keyspace, which needs the role `scan`.
            timeout: Replaces the client's timeout, retries included.
        """
        options = (consistency, max_staleness, any_replica, at)
        mark = None if after_write is UNSET else after_write or ""
        if cached is not None:
            return await answer(cached_call(self._calls, key, cached, (*options, mark), timeout))
        return await answer(self._calls.get(key, options, mark, timeout))

    async def multi_get(
        self,
        keys: Iterable[Data],
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        any_replica: bool | None = None,
        at: int | None = None,
        timeout: Duration | None = None,
    ) -> list[Entry | None]:
        """Reads many keys, and returns their entries in the same order. See `get` for options.

        All keys are read at one version, unless the consistency allows stale reads.
        """
        options = (consistency, max_staleness, any_replica, at)
        return await answer(self._calls.multi_get(key_list(keys), options, timeout))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        timeout: Duration | None = None,
    ) -> Written:
        """Writes a value durably. The result is false if the condition failed.

        Args:
            ttl: Time until the key expires. Without it, the key no longer expires.
            expires_at: Instead of `ttl`: a datetime with a time zone, or an entry's
                `expires_at_ms`. If that time has passed, the key is absent at once.
            keep_ttl: Keeps the key's TTL. A new expiry then applies only if the key was absent.
            if_absent: Writes only if the key is absent or expired.
            if_present: Writes only if the key is present.
            if_version: Writes only if the key has this version.
            if_value: Writes only if the key has this value.
            timeout: Replaces the client's timeout, retries included.
        """
        when = condition(if_absent, if_version, if_value, if_present)
        put = ("put", key, value, ttl, expiry(expires_at), keep_ttl, when, None)
        return Written(*await answer(self._calls.write(put, timeout)))

    async def delete(
        self,
        key: Data,
        *,
        if_present: bool = False,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        timeout: Duration | None = None,
    ) -> Written:
        """Deletes a key. The result is false if the condition failed; see `put`.

        Without a condition the result is true even if the key was absent.
        """
        when = condition(False, if_version, if_value, if_present)
        return Written(*await answer(self._calls.delete(key, when, timeout)))

    async def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        keep_ttl: bool = True,
        timeout: Duration | None = None,
    ) -> int:
        """Adds to a 64-bit counter, stored as decimal text, and returns its new value.

        Args:
            by: The amount, which may be negative. An absent key counts as 0.
            ttl: Time until the counter expires, if this call creates it.
            expires_at: Instead of `ttl`: when such a counter expires; see `put`.
            keep_ttl: If false, the counter no longer expires.
            timeout: Replaces the client's timeout, retries included.
        """
        adding = ("increment", key, (by, None, None), ttl, expiry(expires_at), keep_ttl, None, None)
        total: int = await answer(self._calls.write(adding, timeout))
        return total

    async def batch(
        self, operations: Iterable[Operation], *, timeout: Duration | None = None
    ) -> BatchResult:
        """Applies all operations atomically, or none if a condition fails.

        The keys may be of any entities and keyspaces: `Put("17", "paid", keyspace="orders")`. A
        batch within one entity is the fastest.
        """
        return batch_result(*await answer(batch_call(self._calls, operations, timeout)))

    async def transact(
        self,
        function: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        timeout: Duration | None = None,
    ) -> T:
        """Runs a function as a transaction, and returns its result.

        The function reads and writes through its argument. It may use any keys and keyspaces. It
        runs again if a key that it read has changed, so it must have no other effects. At most one
        run commits. If the function raises, nothing is written.

        Raises `TransactionConflictError` after 32 runs, or if the timeout passes between runs.
        If a shard has not answered the last run, it raises `UnavailableError` instead.

        Args:
            timeout: The timeout of all runs together; six times the client's by default.
        """
        return await transact_async(self._calls, function, timeout)

    def lock(
        self, name: Data, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> PendingLock:
        """Waits for a lock, and renews it until it is released, even while the program hangs.

        Waiters have no order. The lock is not reentrant. Write through the lock, as in `lock.put`,
        so that nothing is written after its loss. Its block then raises `LockLostError`.

        Args:
            name: The key that stores the lock. Use it for nothing else.
            ttl: Time for which the lock outlasts a dead holder; 30 s by default, at least 5 s.
            timeout: The longest wait, after which `TimedOutError` is raised. By default, none.
        """
        return PendingLock(self._calls, self._calls.lock(name, ttl, True, timeout))

    async def try_lock(
        self, name: Data, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> AsyncLock | None:
        """Acquires a lock like `lock`, but returns `None` at once if it is held."""
        call = self._calls.lock(name, ttl, False, timeout)
        grant = await answer(call)
        return None if grant is None else AsyncLock(self._calls, call, grant)

    def election(self, name: Data, *, ttl: Duration | None = None) -> AsyncElection:
        """Returns an election, to campaign in or to observe. See `lock` for the arguments."""
        return AsyncElection(self._calls, name, ttl)

    @overload
    async def pipeline(
        self,
        operations: Iterable[Put | Delete | Increment],
        *,
        raise_on_error: Literal[True] = True,
        timeout: Duration | None = None,
    ) -> list[Written | int]: ...

    @overload
    async def pipeline(
        self,
        operations: Iterable[Put | Delete | Increment],
        *,
        raise_on_error: bool,
        timeout: Duration | None = None,
    ) -> list[Written | int | CoracleError]: ...

    async def pipeline(
        self,
        operations: Iterable[Put | Delete | Increment],
        *,
        raise_on_error: bool = True,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Sends writes of any keys concurrently, and returns their results in the order given.

        The writes are not atomic. Those of one key are sent one after another, in the order given.

        Args:
            raise_on_error: Raises the first error. Its `outcome` is `"not_applied"` only if no
                write was applied. If false, errors are returned among the results, and a write
                that may yet be applied or repeated also fails the later ones of its key.
            timeout: The timeout of each write, counted from when it is sent.
        """
        pipeline = Pipeline(self._calls, operations, raise_on_error, timeout)
        while calls := pipeline.next_calls():
            pipeline.record(await answer_all(calls))
        return pipeline.results

    async def scan(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: int | None = None,
        page_bytes: int | None = None,
        resume: bytes | None = None,
        timeout: Duration | None = None,
    ) -> AsyncGenerator[Item, None]:
        """Iterates over a range in key order, at one version. It is safe to stop at any point.

        Args:
            start: The first key of the range.
            end: The first key after the range.
            prefix: Restricts the range to keys that begin with it. It is not a pattern.
            limit: The most items to return.
            reverse: Iterates in descending order.
            keys_only: Leaves the values empty.
            at: Reads as of this version, instead of the time of the first page.
            page_bytes: Approximate size of the pages that are fetched; 1 MiB by default.
            resume: The `resume_token` of a page from `scan_pages` with the same arguments.
            timeout: The timeout of each page.
        """
        keys, options = (start, end, prefix), (limit, reverse, keys_only, at, page_bytes)
        async for item in iterate_async(scan_items(self._calls, keys, options, resume, timeout)):
            yield item

    async def scan_pages(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: int | None = None,
        page_bytes: int | None = None,
        resume: bytes | None = None,
        timeout: Duration | None = None,
    ) -> AsyncGenerator[Page, None]:
        """Iterates like `scan`, by pages. Any process can continue from a page's token."""
        keys, options = (start, end, prefix), (limit, reverse, keys_only, at, page_bytes)
        while True:
            page = Page(*await answer(self._calls.scan_page(keys, options, resume, timeout)))
            resume, is_last = page.resume_token, page.is_last
            yield page
            if is_last:
                return

    async def delete_range(
        self,
        *bounds: Data | None,
        start: Data | None = None,
        end: Data | None = None,
        prefix: Data | None = None,
        all: bool = False,
        atomic: bool = False,
        step_keys: int | None = None,
        timeout: Duration | None = None,
    ) -> DeletedRange:
        """Deletes the keys of a range that exist now and are not written meanwhile.

        The range needs a prefix, as in `delete_range(prefix="cache/")`, both bounds, or `all=True`.

        Args:
            bounds: `start` and `end`, without their names.
            start: The first key of the range.
            end: The first key after the range.
            prefix: Restricts the range to keys that begin with it.
            all: Allows a range that is open at one end or both. Alone, it selects every key.
            atomic: Deletes at one version. The range must lie within one entity, and hold at most
                10,000 keys.
            step_keys: The most keys that one step deletes on a shard; 1,000 by default.
            timeout: The timeout of the whole call. Without it, each step has the client's.
        """
        keys = range_to_delete(bounds, start, end, prefix, all)
        call = self._calls.delete_range(keys, atomic, step_keys, timeout)
        return DeletedRange(*(await answer(call))[:2])

    async def delete_range_steps(
        self,
        *bounds: Data | None,
        start: Data | None = None,
        end: Data | None = None,
        prefix: Data | None = None,
        all: bool = False,
        step_keys: int | None = None,
        resume: bytes | None = None,
        timeout: Duration | None = None,
    ) -> AsyncGenerator[DeleteProgress, None]:
        """Deletes like `delete_range` while you iterate. Any process can continue from a token.

        The node runs ahead of the reports, and stops a second after the last one was taken.
        """
        keys = range_to_delete(bounds, start, end, prefix, all)
        deleted, done, may_have_deleted = 0, False, False
        while not done:
            # A step without a token only fixes the version.
            has_token = bool(resume)
            try:
                call = self._calls.delete_step(keys, step_keys, resume, timeout)
                count, version, resume, done = await answer(call)
            except CoracleError as error:
                if may_have_deleted:
                    note_earlier_steps(error)
                raise
            may_have_deleted = has_token
            deleted += count
            yield DeleteProgress(deleted, version, resume, done)

    async def snapshot(self, *, timeout: Duration | None = None) -> Snapshot[Async]:
        """Fixes a version that includes every acknowledged write, for reads of any keyspaces.

        On another keyspace than `default`, that holds only for the keyspaces of its ring.
        """
        return await run_async(self._snapshot(timeout))

    async def connect(self, *, timeout: Duration | None = None) -> None:
        """Connects now instead of at the first call, to find wrong seeds or credentials early."""
        await answer(self._calls.connect(timeout))

    async def session_mark(self) -> bytes:
        """Returns a mark of all that this client has seen, for `take_in` of another client."""
        return await answer(self._calls.session_mark())

    async def take_in(self, mark: bytes) -> None:
        """Makes this client's session reads include all that another client had seen.

        Raises `InvalidArgumentError` if the mark is damaged or belongs to another cluster.
        """
        await answer(self._calls.take_in(mark))

    async def server_time_ms(self) -> int:
        """Estimates the cluster time, by which keys expire, in milliseconds since 1970."""
        return await answer(self._calls.server_time())

    async def stats(self) -> Stats:
        """Returns the counters of calls, retries and hedges."""
        return Stats(*await answer(self._calls.stats()))

    async def close(self) -> None:
        """Releases all locks and closes the connections.

        Pending and later calls, in all keyspaces, raise `ClosedError`.

        A program need not call this before it exits. `with` calls it, except on a client from
        `keyspace`, `with_consistency` or `copy`, which only borrows the connections.
        """
        await answer(self._calls.close())
        close_if_unused()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        if not self._is_borrowed:
            await self.close()
