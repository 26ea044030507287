"""Defines snapshots, queues and subscriptions, and the tasks and deliveries that they hand out."""

import asyncio
import contextlib
import inspect
import time
import traceback
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, TypeVar, cast

from ._base import key_list
from ._described import (
    Async,
    Blocking,
    Described,
    Items,
    Mode,
    Steps,
    call,
    iterate,
    iterate_async,
    run,
    run_async,
    stream,
)
from ._errors import ClosedError, CoracleError, create_error
from ._indexes import Index
from ._mailboxes import answer
from ._native import Call, Calls, Entry, Item
from ._results import Change, DeadLetter, DeadTask, Gap, QueueInfo
from ._scans import scan_items
from ._types import Data, Duration

T = TypeVar("T")


class _Loops:
    """The open streams of one object. It takes no lock, because signal handlers stop them."""

    def __init__(self) -> None:
        self.are_stopped = False
        self.openings: set[Call[Any]] = set()

    def stop(self) -> None:
        self.are_stopped = True
        for opening in self.openings.copy():
            opening.cancel()


def follow(
    calls: Calls,
    opening: Call[Any],
    convert: Callable[[Call[Any], Any], list[T]],
    loops: _Loops | None = None,
) -> Items[T]:
    """Opens a stream, asks for each next answer, and gives the stream up at the end."""
    unclaimed, loops = None, loops or _Loops()
    try:
        yield opening
        # Not earlier: a call that is cancelled while it is pending gets no answer.
        loops.openings.add(opening)
        while not loops.are_stopped:
            # Ctrl-C may come after the answer, before an object owns its task.
            unclaimed = asking = calls.named("next", [("number", opening.id)], None)
            try:
                answered = yield asking
            except ClosedError:
                if loops.are_stopped:
                    return
                raise
            if answered is None:
                return
            items = convert(asking, answered)
            unclaimed = None
            yield items
    finally:
        if unclaimed is not None:
            unclaimed.cancel()
        opening.cancel()
        loops.openings.discard(opening)


def _reason(error: object) -> str | None:
    """Describes why a block has failed."""
    if not isinstance(error, BaseException):
        return None
    text = "".join(traceback.format_exception_only(error)).strip()
    return text.encode(errors="backslashreplace").decode()


class Snapshot(Described[Mode]):
    """The whole cluster at one version. It holds nothing on the nodes.

    Reads raise `VersionGoneError` once the version is older than the keyspace's history.
    """

    version: int
    """`watch(after=version)` reports exactly the changes that the snapshot lacks."""

    def __init__(self, calls: Calls, mode: type[Mode], version: int) -> None:
        self._calls, self._mode, self.version = calls, mode, version

    def keyspace(self, name: str) -> "Snapshot[Mode]":
        """Returns the same snapshot for reads in another keyspace."""
        return Snapshot(self._calls.in_keyspace(name), self._mode, self.version)

    def index(self, name: str) -> Index[Mode]:
        """Returns an index, whose queries read at this snapshot's version."""
        return Index(self._calls, self._mode, name, self.version)

    @call
    def get(self, key: Data, *, timeout: Duration | None = None) -> Steps[Entry | None]:
        """Reads a key. Returns `None` if it was absent."""
        entry: Entry | None = yield self._calls.get(
            key, (None, None, None, self.version), None, timeout
        )
        return entry

    @call
    def multi_get(
        self, keys: Iterable[Data], *, timeout: Duration | None = None
    ) -> Steps[list[Entry | None]]:
        """Reads many keys, and returns their entries in the same order."""
        options = (None, None, None, self.version)
        return list((yield self._calls.multi_get(key_list(keys), options, timeout)))

    @stream
    def scan(
        self,
        *,
        start: Data | None = None,
        end: Data | None = None,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: Duration | None = None,
    ) -> Items[Item]:
        """Iterates over a range in key order. The arguments are those of `Client.scan`."""
        keys, options = (start, end, prefix), (limit, reverse, keys_only, self.version, None)
        yield from scan_items(self._calls, keys, options, None, timeout)


class _Work(Described[Mode]):
    """What a task and a delivery share: one answer, which `with` gives."""

    def __init__(self, calls: Calls, mode: type[Mode], taking: Call[Any]) -> None:
        self._calls, self._mode, self._taking = calls, mode, taking

    def _answer(
        self, name: str, delay: Duration | None = None, reason: str | None = None
    ) -> Steps[bool]:
        answering = self._named(name, None, {"number": self._taking.id}, delay=delay, reason=reason)
        try:
            return bool((yield answering))
        finally:
            self._taking.cancel()

    def __exit__(self: "_Work[Blocking]", kind: object, error: object, trace: object) -> None:
        # An error here would end the worker, and work without an answer comes again anyway.
        with contextlib.suppress(CoracleError):
            run(self._answer("done" if kind is None else "fail", reason=_reason(error)))

    async def _leave(self, kind: object, error: object) -> None:
        with contextlib.suppress(CoracleError):
            await run_async(self._answer("done" if kind is None else "fail", reason=_reason(error)))

    def __del__(self) -> None:
        self._taking.cancel()

    def __reduce__(self) -> str:
        raise TypeError(f"cannot pickle or copy a {type(self).__name__}: pass its content")


class Task(_Work[Mode]):
    """A task that this worker has taken. `with` finishes it, or fails it on an exception.

    Its lease is extended until then or until its time limit, even while the program hangs. A task
    that is garbage collected without an answer fails. If the lease is lost, `async with` cancels
    its body and ends without an exception. A blocking body runs on, and can ask `is_held()`.
    """

    id: str
    """The id that `push` returned."""
    body: bytes
    """The body, as pushed."""
    attempt: int
    """The number of this attempt, from 1."""
    deadline: float | None = None
    """The `time.monotonic()` at which the time limit ends, if there is one."""
    _block: tuple[asyncio.Timeout, asyncio.Task[bool]] | None = None

    @call
    def done(self) -> Steps[bool]:
        """Deletes the task. Returns false if it has had an answer, or its lease is lost."""
        return self._answer("done")

    @call
    def fail(self, *, delay: Duration | None = None, reason: str | None = None) -> Steps[bool]:
        """Makes the task due after `delay` or the backoff, or dead after its last attempt.

        A dead task keeps the `reason`. Returns false like `done`.
        """
        return self._answer("fail", delay, reason)

    @call
    def release(self, *, delay: Duration | None = None) -> Steps[bool]:
        """Hands the task back, so that this attempt does not count. It is due after `delay`.

        Returns false like `done`.
        """
        return self._answer("release", delay)

    @call
    def is_held(self) -> Steps[bool]:
        """Returns false after an answer, the time limit or a lost lease. It sends no request."""
        return bool((yield self._named("held", None, {"number": self._taking.id})))

    def __enter__(self: "Task[Blocking]") -> "Task[Blocking]":
        return self

    async def __aenter__(self: "Task[Async]") -> "Task[Async]":
        left = None if self.deadline is None else self.deadline - time.monotonic()
        timeout = await asyncio.timeout(left).__aenter__()
        self._block = timeout, asyncio.create_task(self._cancel_if_lost(timeout))
        return self

    async def _cancel_if_lost(self, timeout: asyncio.Timeout) -> bool:
        with contextlib.suppress(CoracleError):
            if await answer(self._named("lost", None, {"number": self._taking.id})):
                if not timeout.expired():
                    timeout.reschedule(0)
                return True
        return False

    async def __aexit__(self: "Task[Async]", kind: object, error: object, trace: object) -> bool:
        block, self._block, is_lost = self._block, None, False
        try:
            if block is not None:
                timeout, watcher = block
                is_lost = not watcher.cancel() and not watcher.cancelled() and watcher.result()
                await timeout.__aexit__(cast("type[BaseException] | None", kind), None, None)
        except TimeoutError as cause:
            # An exception would end the loop of a worker that has set no time limit.
            if is_lost:
                return True
            message = f"task {self.id} has passed its time limit, so this attempt has failed"
            error = create_error(message, {"kind": "TimedOut", "outcome": "unknown"})
            raise error from cause
        finally:
            await self._leave(kind, error)
        return False


class Delivery(_Work[Mode]):
    """One attempt to deliver a change. `with` acknowledges it, or fails it on an exception.

    The entity's next change waits for that. A delivery that is garbage collected fails.
    """

    change: Change
    """The put or deletion."""
    attempt: int
    """The number of this attempt, from 1."""
    is_dead_letter: bool
    """Whether `redeliver` asked for it. Later changes of other keys may have come before."""

    @property
    def key(self) -> str:
        """The change's key, decoded as UTF-8."""
        return self.change.key

    @call
    def ack(self) -> Steps[None]:
        """Acknowledges the change, which the member stores within 2 s."""
        yield from self._answer("done")

    @call
    def fail(self) -> Steps[None]:
        """Has the change come again after the backoff, or makes it a dead letter at the last."""
        yield from self._answer("fail")

    @call
    def extend(self, lease: Duration) -> Steps[bool]:
        """Allows this time from now for the answer. Returns false if it is too late."""
        arguments: dict[str, object] = {"number": self._taking.id, "lease": lease}
        return bool((yield self._named("extend", None, arguments)))

    def __enter__(self: "Delivery[Blocking]") -> "Delivery[Blocking]":
        return self

    async def __aenter__(self: "Delivery[Async]") -> "Delivery[Async]":
        return self

    async def __aexit__(
        self: "Delivery[Async]", kind: object, error: object, trace: object
    ) -> None:
        await self._leave(kind, error)


class _Source(Described[Mode]):
    """What a queue and a subscription share."""

    def __init__(self, calls: Calls, mode: type[Mode], name: str) -> None:
        self._calls, self._mode, self.name = calls, mode, name
        self._loops = _Loops()

    def stop(self) -> None:
        """Ends this object's loops, also later ones, without an exception and without waiting.

        A loop first runs its body for what it has already taken, so a stop costs no attempt. Signal
        handlers and other threads may call it. Do not await it.
        """
        self._loops.stop()

    def _ask(self, call: str, timeout: object, /, **optional: object) -> Call[Any]:
        return self._named(call, timeout, {"name": self.name}, **optional)


class Queue(_Source[Mode]):
    """A work queue. Iterating over it is `consume()`. Each task is handed out at least once."""

    @call
    def create(self, *, timeout: Duration | None = None) -> Steps[None]:
        """Creates the queue unless it exists. A cluster's first one needs the role `operate`."""
        yield self._ask("createQueue", timeout)

    @call
    def push(
        self, body: Data, *, delay: Duration | None = None, timeout: Duration | None = None
    ) -> Steps[str]:
        """Adds a task that is due now, or after `delay`. Returns its id.

        Raises `NotFoundError` unless the queue was created.
        """
        arguments: dict[str, object] = {"name": self.name, "body": body}
        return str((yield self._named("enqueue", timeout, arguments, delay=delay)))

    @stream
    def consume(
        self,
        *,
        drain: bool = False,
        time_limit: Duration | None = None,
        lease: Duration | None = None,
        attempts: int | None = None,
        backoff_min: Duration | None = None,
        backoff_max: Duration | None = None,
    ) -> Items[Task[Any]]:
        """Takes one task at a time, as you iterate. It waits for tasks and through outages.

        Args:
            drain: Ends the loop once no task is due, and raises in an outage, or unless the
                queue was created.
            time_limit: Time after which an attempt fails; none by default. `async with task` then
                cancels its body and raises `TimedOutError`. A blocking body runs on.
            lease: Time for which a task outlasts a dead worker; 30 s by default, at least 1 s.
            attempts: Attempts after which a task is dead; 100 by default, or seven hours.
            backoff_min: Wait after the first failure, which then doubles; 0.1 s by default.
            backoff_max: The longest such wait; 5 min by default.
        """
        retries = {"attempts": attempts, "backoff_min": backoff_min, "backoff_max": backoff_max}
        return self._tasks(drain=drain, time_limit=time_limit, lease=lease, **retries)

    @call
    def info(self, *, timeout: Duration | None = None) -> Steps[QueueInfo]:
        """Counts the tasks, by reading all their keys. Raises `NotFoundError` like `push`."""
        return QueueInfo(*(yield self._ask("queueInfo", timeout)))

    @call
    def dead(self, limit: int = 100, *, timeout: Duration | None = None) -> Steps[list[DeadTask]]:
        """Returns the first tasks that have used up their attempts."""
        tasks = yield self._ask("deadTasks", timeout, limit=limit)
        return [DeadTask(*task) for task in tasks]

    @call
    def retry_dead(self, id: str, *, timeout: Duration | None = None) -> Steps[bool]:
        """Makes a dead task due, with all its attempts. Returns false if no such task is dead."""
        return bool((yield self._ask("retryDead", timeout, id=id)))

    @call
    def discard_dead(self, id: str, *, timeout: Duration | None = None) -> Steps[bool]:
        """Deletes a dead task. Returns false if no such task is dead."""
        return bool((yield self._ask("discardDead", timeout, id=id)))

    @call
    def remove(self, *, timeout: Duration | None = None) -> Steps[bool]:
        """Deletes the queue with all its tasks. Returns false if it does not exist."""
        return bool((yield self._ask("removeQueue", timeout)))

    def _tasks(self, **options: object) -> Items[Task[Mode]]:
        def convert(taking: Call[Any], answer: Any) -> list[Task[Mode]]:
            task = Task(self._calls, self._mode, taking)
            _, task.id, task.body, task.attempt, limit_ms = answer
            if limit_ms is not None:
                task.deadline = time.monotonic() + limit_ms / 1000
            taking.accept()
            return [task]

        return follow(self._calls, self._ask("consume", None, **options), convert, self._loops)

    def __iter__(self: "Queue[Blocking]") -> Iterator[Task[Blocking]]:
        return iterate(self._tasks())

    def __aiter__(self: "Queue[Async]") -> AsyncIterator[Task[Async]]:
        return iterate_async(self._tasks())


class Subscription(_Source[Mode]):
    """A group whose members share the changes of a keyspace. Iterating over it is `consume()`."""

    @call
    def create(
        self,
        *,
        prefix: Data | None = None,
        after: int | None = None,
        with_snapshot: bool = False,
        with_before: bool = False,
        keep: Duration | None = None,
        ack_timeout: Duration | None = None,
        attempts: int | None = None,
        backoff_min: Duration | None = None,
        backoff_max: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Steps[bool]:
        """Subscribes to the client's keyspace. Returns false, and changes nothing, if it exists.

        Raises `ConflictError` if that one has another keyspace, `prefix` or `with_before`, or a
        shorter `keep` or `ack_timeout` than you name. A cluster's first subscription needs the
        role `operate`.

        Args:
            prefix: Restricts the changes to keys that begin with it.
            after: Starts above this version, instead of now.
            with_snapshot: First delivers the keys that exist, as puts.
            with_before: Also delivers the entry that each change replaced.
            keep: How long unacknowledged changes are kept; 24 h by default.
            ack_timeout: Time after which a delivery without an answer fails; none by default.
            attempts: Attempts after which a change becomes a dead letter; no limit by default.
            backoff_min: Wait after the first failure, which then doubles; 0.1 s by default.
            backoff_max: The longest such wait; 30 s by default.
            timeout: The timeout of the whole call. Without it, each step has the client's.
        """
        creating = self._ask(
            "createSubscription",
            timeout,
            prefix=prefix,
            after=after,
            with_snapshot=with_snapshot,
            with_before=with_before,
            keep=keep,
            ack_timeout=ack_timeout,
            attempts=attempts,
            backoff_min=backoff_min,
            backoff_max=backoff_max,
        )
        return bool((yield creating))

    @stream
    def consume(self, *, on_gap: Callable[[Gap], None] | None = None) -> Items[Delivery[Any]]:
        """Joins as a member, and yields its share of the changes. It leaves when the loop ends.

        Args:
            on_gap: A plain function that is called if changes were lost, because the subscription
                fell behind its history. The gap comes again unless it returns. Without it, a gap
                raises `VersionGoneError`.
        """
        return self._deliveries(on_gap)

    @call
    def dead_letters(
        self, limit: int = 100, *, timeout: Duration | None = None
    ) -> Steps[list[DeadLetter]]:
        """Returns the oldest changes that have used up their attempts."""
        letters = yield self._ask("deadLetters", timeout, limit=limit)
        return [
            DeadLetter(number, key, version, created_ms, Change(*change) if change else None)
            for number, key, version, created_ms, change in letters
        ]

    @call
    def redeliver(self, *, timeout: Duration | None = None) -> Steps[None]:
        """Asks the members to deliver each dead letter whose key has not changed since."""
        yield self._ask("redeliver", timeout)

    @call
    def remove(self, *, timeout: Duration | None = None) -> Steps[bool]:
        """Removes the subscription, which ends its members. Returns false if it does not exist."""
        return bool((yield self._ask("removeSubscription", timeout)))

    def _deliveries(self, on_gap: Callable[[Gap], None] | None) -> Items[Delivery[Mode]]:
        def convert(taking: Call[Any], answer: Any) -> list[Delivery[Mode]]:
            if isinstance(answer[1], int):
                result = (on_gap or self._refuse_gap)(Gap(*answer))
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("on_gap is not awaited: pass a plain function")
                return []
            delivery = Delivery(self._calls, self._mode, taking)
            _, change, delivery.attempt, delivery.is_dead_letter = answer
            delivery.change = Change(*change)
            return [delivery]

        joining = self._ask("subscribe", None)
        yield from follow(self._calls, joining, convert, self._loops)
        # The process may end next, without any exit hook.
        with contextlib.suppress(ClosedError):
            yield self._named("left", None, {"number": joining.id})

    def _refuse_gap(self, gap: Gap) -> None:
        message = (
            f"subscription {self.name!r} has lost changes ({gap}): rebuild what depends on them "
            "from a snapshot. The gap stays until you pass on_gap to consume(), "
            "or skip to the present with "
            f"`coracle subscription seek {self.name} --now`"
        )
        raise create_error(message, {"kind": "VersionGone"})

    def __iter__(self: "Subscription[Blocking]") -> Iterator[Delivery[Blocking]]:
        return iterate(self._deliveries(None))

    def __aiter__(self: "Subscription[Async]") -> AsyncIterator[Delivery[Async]]:
        return iterate_async(self._deliveries(None))
