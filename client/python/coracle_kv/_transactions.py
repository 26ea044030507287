"""Runs the functions of transactions. The native thread keeps each run's reads, and decides whether
another run follows."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Generator, Iterable
from types import FrameType
from typing import Any, NoReturn, Self, TypeVar, cast

from ._base import batch_part, key_list
from ._errors import InvalidArgumentError
from ._mailboxes import answer, wait
from ._native import Call, Calls, Entry, Item
from ._operations import Append, Check, Delete, Increment, Operation, Push, Put, Touch
from ._types import UNSET, Data, Duration, Moment, Unset

T = TypeVar("T")

# Turns of the event loop between the return of a function and its commit. A task that it has not
# awaited needs one to start and reach its first read, and one more for each `gather` on the way.
SETTLING_TURNS = 3


class AppendNumber:
    """The number of an append in a transaction, which only the commit draws.

    Return it from the function, and read its `value` after `transact`.
    """

    def __init__(self, drawn: list[int]) -> None:
        self._drawn = drawn

    @property
    def value(self) -> int:
        """The number. Raises `InvalidArgumentError` unless the append's run has committed."""
        if not self._drawn:
            raise InvalidArgumentError(
                "an append has no number before its run commits: return it from the function, and "
                "read it after transact"
            )
        return self._drawn[0]

    def __int__(self) -> int:
        return self.value

    def __str__(self) -> str:
        # Within the run, a key or value that is formatted from it must fail.
        return str(self.value)

    def __repr__(self) -> str:
        return f"<AppendNumber {self._drawn[0] if self._drawn else 'not committed'}>"


class _Run:
    """One run of a function. Its writes travel with its next call."""

    def __init__(self, calls: Calls, number: int) -> None:
        self._calls, self._number = calls, number
        # Each write, and for an append the list that gets its number.
        self._writes: list[tuple[tuple[Any, ...], list[int] | None]] = []
        # The number of writes that the native thread is known to have.
        self._delivered = 0
        self._open_reads: set[object] = set()
        self.has_ended = False

    def add(self, calls: Calls, operation: Operation, drawn: list[int] | None = None) -> None:
        self._check_running()
        part = batch_part(operation, calls.name)
        # Preparing a call checks the arguments, so that a mistake raises on its own line.
        self._calls.batch([part], None)
        self._writes.append((_copied(part), drawn))

    @contextlib.contextmanager
    def reading(self) -> Generator[tuple[int, int, list[tuple[Any, ...]]], None, None]:
        """Encloses a read, and yields the first arguments of its call."""
        self._open_reads.add(read := object())
        try:
            self._check_running()
            skipped, writes = self._undelivered()
            yield self._number, skipped, writes
            self._delivered = skipped + len(writes)
        finally:
            self._open_reads.discard(read)

    def refuse_open_reads(self) -> None:
        """Fails the run if a part of it still reads, since its writes would miss the commit."""
        if self._open_reads:
            raise InvalidArgumentError(
                "the transaction's function returned while it still read, so nothing was written: "
                "await every task and join every thread that uses tx"
            )

    def finish(self, *, has_failed: bool) -> Call[list[int] | None]:
        """Prepares the call that ends the run. It answers `None` if another follows."""
        self.has_ended = True
        skipped, writes = self._undelivered()
        return self._calls.finish(self._number, skipped, writes, has_failed)

    def number_appends(self, numbers: list[int]) -> None:
        """Takes the answer to the `finish` that has committed."""
        appends = (drawn for _, drawn in self._writes if drawn is not None)
        for drawn, number in zip(appends, numbers, strict=False):
            drawn.append(number)

    def _undelivered(self) -> tuple[int, list[tuple[Any, ...]]]:
        # Each attribute is read once, because the function's other threads may change both.
        skipped = self._delivered
        return skipped, [part for part, _ in self._writes[skipped:]]

    def _check_running(self) -> None:
        if self.has_ended:
            raise InvalidArgumentError(
                "this run of the transaction has ended: use tx only inside the function"
            )


class _BaseTransaction:
    """The part of `Transaction` and `AsyncTransaction` that makes no calls."""

    def __init__(self, run: _Run, calls: Calls) -> None:
        self._run, self._calls = run, calls

    def keyspace(self, name: str) -> Self:
        """Returns the same run for the keys of another keyspace."""
        return type(self)(self._run, self._calls.in_keyspace(name))

    def put(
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
        keyspace: str | None = None,
    ) -> None:
        """Writes a value at the commit, with the options of `Put`. See `check` for conditions."""
        put = Put(
            key,
            value,
            ttl=ttl,
            expires_at=expires_at,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_present=if_present,
            if_version=if_version,
            if_value=if_value,
            keyspace=keyspace,
        )
        self._run.add(self._calls, put)

    def touch(
        self,
        key: Data,
        ttl: Duration | None,
        *,
        expires_at: Moment | None = None,
        keyspace: str | None = None,
    ) -> None:
        """Sets a key's expiry at the commit, like `Client.touch`.

        If the key is absent then, `transact` raises `ConditionFailedError`.
        """
        self._run.add(self._calls, Touch(key, ttl, expires_at=expires_at, keyspace=keyspace))

    def delete(
        self,
        key: Data,
        *,
        if_present: bool = False,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        keyspace: str | None = None,
    ) -> None:
        """Deletes a key at the commit. A condition acts as in `check`."""
        delete = Delete(
            key, if_present=if_present, if_version=if_version, if_value=if_value, keyspace=keyspace
        )
        self._run.add(self._calls, delete)

    def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        keep_ttl: bool = True,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        keyspace: str | None = None,
    ) -> None:
        """Adds to a counter at the commit, with the options of `Increment`.

        It does not read the key, so other writers cause no further run. A later `get` or `scan`
        shows the sum, and does read it. If the sum at the commit is below `min` or above `max`, or
        a condition is false, `transact` raises `ConditionFailedError`.
        """
        increment = Increment(
            key,
            by,
            min=min,
            max=max,
            ttl=ttl,
            expires_at=expires_at,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_present=if_present,
            if_version=if_version,
            if_value=if_value,
            keyspace=keyspace,
        )
        self._run.add(self._calls, increment)

    def append(
        self,
        prefix: Data,
        value: Data,
        *,
        counter: Data,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        keyspace: str | None = None,
    ) -> AppendNumber:
        """Appends at the commit, like `Client.append`. All appends of a run must share an entity.

        Other appends cause no further run. This run can no longer read the counter or its keys.
        """
        append = Append(
            prefix, value, counter=counter, ttl=ttl, expires_at=expires_at, keyspace=keyspace
        )
        drawn: list[int] = []
        self._run.add(self._calls, append, drawn)
        return AppendNumber(drawn)

    def index(self, name: str) -> NoReturn:
        """Raises `InvalidArgumentError`, because a commit cannot check that a query still holds."""
        raise InvalidArgumentError(
            f"a transaction cannot query the index {name!r}: query before it, or from snapshot(), "
            "and get the keys in the transaction"
        )

    def push(self, queue: str, body: Data, *, delay: Duration | None = None) -> None:
        """Adds a task to a queue at the commit. It is due then, or after `delay`."""
        self._run.add(self._calls, Push(queue, body, delay=delay))

    def check(self, condition: Check) -> None:
        """Commits only if the condition, such as a lock's `guard()`, holds.

        Otherwise `transact` raises `ConditionFailedError`. The run's own writes do not count.
        """
        if not isinstance(condition, Check):  # pyright: ignore[reportUnnecessaryIsInstance]
            found = type(condition).__name__
            raise TypeError(f"check takes a Check, such as lock.guard(), not {found}")
        self._run.add(self._calls, condition)


class Transaction(_BaseTransaction):
    """The reads and writes of one run. Reads see one version, and the run's own writes."""

    def get(self, key: Data) -> Entry | None:
        """Reads a key. Returns `None` if it is absent. The run's own write has the version 0."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: Iterable[Data]) -> list[Entry | None]:
        """Reads many keys concurrently, and returns their entries in the same order."""
        listed = key_list(keys)
        with self._run.reading() as step:
            return wait(self._calls.read_in(*step, listed))

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Item]:
        """Reads a range within one entity. A key that appears in it starts another run."""
        with self._run.reading() as step:
            return wait(self._calls.scan_in(*step, (start, end, prefix), (limit, reverse)))


class AsyncTransaction(_BaseTransaction):
    """The reads and writes of one run, for asyncio. Only reads are awaited."""

    async def get(self, key: Data) -> Entry | None:
        """Reads a key. Returns `None` if it is absent. The run's own write has the version 0."""
        return (await self.multi_get([key]))[0]

    async def multi_get(self, keys: Iterable[Data]) -> list[Entry | None]:
        """Reads many keys concurrently, and returns their entries in the same order."""
        listed = key_list(keys)
        with self._run.reading() as step:
            return await answer(self._calls.read_in(*step, listed))

    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Item]:
        """Reads a range within one entity. A key that appears in it starts another run."""
        with self._run.reading() as step:
            return await answer(self._calls.scan_in(*step, (start, end, prefix), (limit, reverse)))


def transact(calls: Calls, function: Callable[[Transaction], T], timeout: object) -> T:
    """Runs a function until a run commits, or its exception is known to rest on current data."""
    begin = calls.begin(timeout)
    try:
        wait(begin)
        while True:
            run = _Run(calls, begin.id)
            try:
                result = function(Transaction(run, calls))
                run.refuse_open_reads()
            except Exception:
                if wait(run.finish(has_failed=True)) is not None:
                    raise
                continue
            finally:
                run.has_ended = True
            _refuse_coroutine(result)
            _refuse_generator(result)
            if (numbers := wait(run.finish(has_failed=False))) is not None:
                run.number_appends(numbers)
                return result
    finally:
        begin.cancel()


async def transact_async(
    calls: Calls, function: Callable[[AsyncTransaction], Awaitable[T]], timeout: object
) -> T:
    """Does for asyncio what `transact` does."""
    begin = calls.begin(timeout)
    try:
        await answer(begin)
        while True:
            run = _Run(calls, begin.id)
            try:
                result = await _require_awaitable(function(AsyncTransaction(run, calls)))
                for _ in range(SETTLING_TURNS):
                    await asyncio.sleep(0)
                    run.refuse_open_reads()
            except Exception:
                if await answer(run.finish(has_failed=True)) is not None:
                    raise
                continue
            finally:
                run.has_ended = True
            _refuse_generator(result)
            if (numbers := await answer(run.finish(has_failed=False))) is not None:
                run.number_appends(numbers)
                return result
    finally:
        begin.cancel()


def _refuse_coroutine(result: object) -> None:
    """Keeps an `async def`, whose body has not run, from committing as an empty transaction."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("Client.transact cannot await the function: use def, or an AsyncClient")


def _refuse_generator(result: object) -> None:
    """Does the same for a generator that holds the run. One over finished reads is a result."""
    frame = getattr(result, "gi_frame", None) or getattr(result, "ag_frame", None)
    if not isinstance(frame, FrameType):
        return
    if any(isinstance(local, _BaseTransaction) for local in frame.f_locals.values()):
        raise TypeError(
            "transact does not iterate over a generator, so nothing was written: return a list "
            "instead of yielding"
        )


def _require_awaitable(result: Awaitable[T]) -> Awaitable[T]:
    _refuse_generator(result)
    if not inspect.isawaitable(cast("object", result)):
        raise TypeError("AsyncClient.transact awaits the function: use async def")
    return result


def _copied(part: Any) -> Any:
    """Copies the buffers of an operation, which the caller may change before they are sent."""
    if isinstance(part, tuple):
        return tuple(map(_copied, cast("tuple[object, ...]", part)))
    return bytes(cast("bytes", part)) if isinstance(part, bytearray | memoryview) else part
