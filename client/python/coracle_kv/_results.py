"""Defines the results of calls, except `Entry` and `Item`, which the native module creates."""

import json
from dataclasses import dataclass
from typing import Any

from ._native import Entry, Item


def _json(self: Entry) -> Any:
    """Parses the value as JSON."""
    return json.loads(self.value)


# The native module must not call Python code.
Entry.json = _json  # type: ignore[method-assign]


@dataclass(slots=True)
class Written:
    """The result of a put or delete. It is false if the condition failed."""

    applied: bool
    """Whether the write was applied. Always true without a condition."""
    version: int | None
    """Version of the write; `None` if the condition failed."""
    mark: str | None
    """URL-safe text for `get(after_write=...)` in any process; `None` if the condition failed."""
    current: Entry | None
    """The entry that failed the condition; `None` if the key was absent or the write applied."""

    def __bool__(self) -> bool:
        return self.applied


@dataclass(slots=True)
class Counted:
    """The result of `try_increment`. It is false if the sum was out of bounds."""

    applied: bool
    """Whether the increment was applied."""
    value: int | None
    """New value of the counter; `None` if nothing changed."""
    expires_at_ms: int | None
    """The key's expiry in milliseconds since 1970, applied or not; `None` if it has none."""

    def __bool__(self) -> bool:
        return self.applied


@dataclass(slots=True)
class OperationResult:
    """The result of one operation in a batch."""

    condition_failed: bool
    """Whether this operation's condition failed. Of several that are false, at least one says so."""
    current: Entry | None
    """The entry that failed the condition; `None` if the key was absent."""
    value_left_out: bool
    """Whether `current` has its version but an empty value, as when the response was too large."""
    counter: int
    """New value of the counter after an applied increment or append; otherwise 0."""
    expires_at_ms: int | None = None
    """Expiry of that counter, as in `Entry`. Always `None` in a batch over several entities."""


@dataclass(slots=True)
class BatchResult(Written):
    """The result of a batch. It is false if a condition failed, and then nothing was changed.

    `current` belongs to the first operation whose condition failed.
    """

    results: list[OperationResult]
    """One result for each operation, in the order given."""


@dataclass(slots=True)
class Page:
    """Consecutive items of a scan."""

    items: list[Item]
    """The items in scan order. May be empty even before the last page."""
    version: int
    """The version at which the whole scan reads."""
    resume_token: bytes
    """Continues after this page, as `resume=` of a scan with the same arguments."""
    is_last: bool
    """Whether the scan ends here."""


@dataclass(slots=True)
class DeletedRange:
    """The result of a delete-range."""

    deleted: int
    """Number of deleted keys, without those of steps whose responses were lost."""
    version: int
    """Version of the deletion or its last step; 0 if none was needed."""


@dataclass(slots=True)
class DeleteProgress(DeletedRange):
    """The progress of `delete_range_steps` since its start. `deleted` may be too low."""

    resume_token: bytes
    """Continues from here, as `resume=` of a call with the same range."""
    done: bool
    """Whether the whole range has been deleted."""


@dataclass(slots=True)
class Stats:
    """A client's counters in this process, summed over its keyspaces."""

    calls: int
    """Gets, writes, and each shard's part of a `multi_get`."""
    requests: int
    """Requests sent for those calls, including retries and hedges."""
    nearest: int
    """Calls routed to the nearest replica."""
    moved_on: int
    """Times that such a call fell back because the replica failed or was too stale."""
    hedges: int
    """Hedged requests sent to a second replica."""
    hedges_won: int
    """Hedged requests that finished first."""
    queued: float
    """Total seconds that sent requests waited for the concurrency limit and the connection."""


@dataclass(slots=True)
class Listing:
    """One page of `list`."""

    items: list[Item]
    """The items in the order of their keys, or of the index."""
    cursor: str | None
    """URL-safe text that continues after this page; `None` if no key follows."""


@dataclass(slots=True)
class IndexInfo:
    """The definition of an index, and how far it is filled."""

    name: str
    """The index's name in its keyspace."""
    fields: list[str]
    """The fields by which it orders keys."""
    match: str | None
    """The pattern of its keys; `None` for all."""
    filled: bool
    """Whether it answers queries."""
    shards: int
    """Number of shards that hold the keyspace."""
    shards_filled: int
    """Number of those that have filled their part."""
    keys_read: int
    """Keys that the shards have read to fill it."""


@dataclass(slots=True)
class Change:
    """A put or a deletion. Those of one entity come in order. Expiry is no change."""

    key_bytes: bytes
    """The key, as stored."""
    version: int
    """Version of the write. All changes of a batch share it."""
    entry: Entry | None
    """The new entry; `None` for a deletion."""
    before: Entry | None
    """The replaced entry, if `with_before` asked for it and the key was present."""
    before_left_out: bool
    """Whether `before` lacks its value, because the response would have been too large."""

    @property
    def key(self) -> str:
        """The key, decoded as UTF-8. For binary keys use `key_bytes`."""
        return self.key_bytes.decode()


@dataclass(slots=True)
class Resolved:
    """A watch's report that every change up to a version has arrived."""

    version: int
    """Pass it as `after` to resume."""


@dataclass(slots=True)
class Gap:
    """Changes that a subscription may have lost. The gap ends once `on_gap` has returned."""

    partition: int
    """The partition, from 0 to 63. Each reports its own gap."""
    after: int
    """The lost changes lie above this version."""
    oldest: int
    """Deliveries go on above this version."""


@dataclass(slots=True)
class QueueInfo:
    """The numbers of a queue's tasks."""

    due: int
    """Tasks that wait for a worker."""
    later: int
    """Tasks that are delayed or taken."""
    dead: int
    """Tasks that have used up their attempts."""


@dataclass(slots=True)
class DeadTask:
    """A task that has used up its attempts."""

    id: str
    """The id that `push` returned."""
    body: bytes
    """The body, as pushed."""
    attempts: int
    """How often it was taken."""
    created_ms: int
    """When it was pushed, in milliseconds since 1970."""
    reason: str = ""
    """Why its last attempt has failed; empty if that is not known."""


@dataclass(slots=True)
class DeadLetter:
    """A change that has used up its attempts."""

    id: str
    """The id of its task in the queue `NAME-failed`."""
    key_bytes: bytes
    """The change's key."""
    version: int
    """The change's version."""
    created_ms: int
    """When the member gave up, in milliseconds since 1970."""
    change: Change | None
    """The change; `None` if its value has nearly 1 MiB, or it was not stored."""
