"""Defines named locks and elections. The native thread keeps and renews the locks."""

import atexit
import contextlib
import multiprocessing.util
import os
import threading
from collections.abc import AsyncGenerator, Coroutine, Generator, Iterable
from typing import Any, Self, TypeAlias, cast

from ._base import batch_call, batch_result
from ._described import Async, Blocking, Described, Mode, Steps
from ._described import call as described
from ._errors import ClosedError, CoracleError, LockLostError
from ._mailboxes import answer, wait
from ._native import Call, Calls, release_locks
from ._operations import Check, Delete, Operation, Put
from ._results import BatchResult, Written
from ._types import Data, Duration, Moment

# The token, the key and the stored value of a lock.
_Grant: TypeAlias = tuple[int, bytes, bytes]


class _BaseLock(Described[Mode]):
    """The part that `Lock` and `AsyncLock` share."""

    def __init__(self, calls: Calls, call: Call[Any], grant: _Grant) -> None:
        self._calls, self._call, self._process = calls, call, os.getpid()
        self._token, self._key, self._value = grant
        self._is_releasing = False

    @property
    def token(self) -> int:
        """The fencing token, which rises with each acquisition.

        A holder can pause right after `is_held`. So a resource outside Coracle must refuse tokens
        below the highest that it has seen.
        """
        return self._token

    def is_held(self) -> bool:
        """Returns whether the lock is still held, without a request. Once false, it stays false."""
        return self._call.is_held()

    def guard(self) -> Check:
        """Returns a check that fails once the lock has passed on, for a batch or a transaction."""
        return Check(self._key, if_value=self._value, keyspace=self._calls.name)

    @described
    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        expires_at: Moment | None = None,
        keep_ttl: bool = False,
        timeout: Duration | None = None,
    ) -> Steps[Written]:
        """Writes like `Client.put`, in the lock's keyspace. See `batch` for the guard."""
        put = Put(key, value, ttl=ttl, expires_at=expires_at, keep_ttl=keep_ttl)
        return self._guarded([put], timeout)

    @described
    def delete(self, key: Data, *, timeout: Duration | None = None) -> Steps[Written]:
        """Deletes like `Client.delete`, in the lock's keyspace. See `batch` for the guard."""
        return self._guarded([Delete(key)], timeout)

    @described
    def batch(
        self, operations: Iterable[Operation], *, timeout: Duration | None = None
    ) -> Steps[BatchResult]:
        """Applies operations like `Client.batch`, together with the lock's `guard()`.

        Raises `LockLostError`, and writes nothing, once the lock has passed on.
        """
        return self._guarded(operations, timeout)

    def _guarded(self, operations: Iterable[Operation], timeout: object) -> Steps[BatchResult]:
        result = batch_result(
            *(yield batch_call(self._calls, [*operations, self.guard()], timeout))
        )
        if result.results.pop().condition_failed:
            raise LockLostError(
                f"the lock {self._key!r} is no longer held, so nothing was written: acquire it "
                "again, and repeat the work"
            )
        return result

    def _begin_release(self) -> bool:
        """Returns whether this is the holder's first release, which alone makes a call."""
        was_releasing, self._is_releasing = self._is_releasing, True
        return not was_releasing and self._process == os.getpid()

    def _report(self, was_held: bool | None) -> bool:
        """Raises a loss. `None` stands for a lock that the program's exit has released."""
        if was_held is False:
            raise LockLostError(
                f"the lock {self._key!r} with the token {self._token} was lost before its release, "
                "so another holder may have had it: check what the work did meanwhile, and write "
                "through the lock, as in lock.put(key, value)"
            )
        return bool(was_held)

    def __repr__(self) -> str:
        state = "held" if self.is_held() else "not held"
        return f"<{type(self).__name__} {self._key!r}, token {self._token}, {state}>"

    def __reduce__(self) -> str:
        raise TypeError("cannot pickle or copy a lock: pass its token or its guard()")


class Lock(_BaseLock[Blocking]):
    """An acquired lock. `with` releases it, and raises `LockLostError` if it was lost.

    It is renewed until it is released, its client is closed or the program ends, even if nothing
    refers to either. After a fork, only the parent holds it.
    """

    _mode = Blocking

    def wait_lost(self, *, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns false if the timeout passes first."""
        call = self._calls.wait_lost(self._call.id, timeout)
        with contextlib.suppress(ClosedError):
            return not self.is_held() or wait(call)
        return True

    def release(self) -> bool:
        """Releases the lock. Returns false if it had been released, or its client closed.

        Raises `LockLostError` if it was lost. After any other error, it expires after its TTL.
        """
        if not self._begin_release():
            return False
        try:
            return self._report(wait(self._calls.release(self._call.id)))
        except ClosedError:
            return False
        finally:
            self._call.cancel()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        with _ending_block(error):
            self.release()


class AsyncLock(_BaseLock[Async]):
    """An acquired lock for asyncio. `async with` releases it. See `Lock`."""

    _mode = Async

    async def wait_lost(self, *, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns false if the timeout passes first."""
        call = self._calls.wait_lost(self._call.id, timeout)
        with contextlib.suppress(ClosedError):
            return not self.is_held() or await answer(call)
        return True

    async def release(self) -> bool:
        """Releases the lock. See `Lock.release`."""
        if not self._begin_release():
            return False
        try:
            return self._report(await answer(self._calls.release(self._call.id)))
        except ClosedError:
            return False
        finally:
            self._call.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        with _ending_block(error):
            await self.release()


@contextlib.contextmanager
def _ending_block(propagating: BaseException | None) -> Generator[None, None, None]:
    """Encloses the release at the end of a block, whose own exception is never replaced."""
    try:
        yield
    except LockLostError as lost:
        if propagating is None:
            raise
        propagating.add_note(str(lost))
    except CoracleError:
        # The lock was held to the end of the work, and its TTL frees it.
        pass


class PendingLock(Coroutine[Any, Any, AsyncLock]):
    """The wait for a lock. Await it, or enter it with `async with`, which also releases."""

    _lock: AsyncLock

    def __init__(self, calls: Calls, call: Call[Any]) -> None:
        async def granted() -> AsyncLock:
            return AsyncLock(calls, call, await answer(call))

        self._acquiring = granted()

    def __await__(self) -> Generator[Any, None, AsyncLock]:
        return self._acquiring.__await__()

    def send(self, value: Any, /) -> Any:
        """Makes this a coroutine, which `asyncio.create_task` requires."""
        return self._acquiring.send(value)

    def throw(self, *exception: Any) -> Any:
        """See `send`."""
        return self._acquiring.throw(*exception)

    def close(self) -> None:
        """See `send`."""
        self._acquiring.close()

    async def __aenter__(self) -> AsyncLock:
        self._lock = await self._acquiring
        return self._lock

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._lock.__aexit__(kind, error, traceback)


class Election:
    """An election, from `Client.election`. Its leader holds a lock that carries a value."""

    def __init__(self, calls: Calls, name: Data, ttl: Duration | None) -> None:
        self._calls, self._name, self._ttl = calls, name, ttl

    def campaign(self, value: Data, *, timeout: Duration | None = None) -> Lock:
        """Waits until this caller leads. Releasing the lock resigns.

        Args:
            value: What observers see, such as the leader's address.
            timeout: The longest wait, after which `TimedOutError` is raised. By default, none.
        """
        call = self._calls.campaign(self._name, value, self._ttl, timeout)
        return cast("Lock", acquire(self._calls, call))

    def leader(self, *, timeout: Duration | None = None) -> bytes | None:
        """Returns the leader's value, or `None` if nobody leads."""
        return wait(self._calls.leader(self._name, timeout))

    def observe(self) -> Generator[bytes | None, None, None]:
        """Yields `leader()` now, and whenever it differs. It may skip leaders, but not go back."""
        value = self.leader()
        while True:
            yield value
            value = wait(self._calls.next_leader(self._name, value))


class AsyncElection:
    """An election, from `AsyncClient.election`. Its leader holds a lock that carries a value."""

    def __init__(self, calls: Calls, name: Data, ttl: Duration | None) -> None:
        self._calls, self._name, self._ttl = calls, name, ttl

    def campaign(self, value: Data, *, timeout: Duration | None = None) -> PendingLock:
        """Waits until this caller leads. Releasing the lock resigns.

        Args:
            value: What observers see, such as the leader's address.
            timeout: The longest wait, after which `TimedOutError` is raised. By default, none.
        """
        return PendingLock(self._calls, self._calls.campaign(self._name, value, self._ttl, timeout))

    async def leader(self, *, timeout: Duration | None = None) -> bytes | None:
        """Returns the leader's value, or `None` if nobody leads."""
        return await answer(self._calls.leader(self._name, timeout))

    async def observe(self) -> AsyncGenerator[bytes | None, None]:
        """Yields `leader()` now, and whenever it differs. It may skip leaders, but not go back."""
        value = await self.leader()
        while True:
            yield value
            value = await answer(self._calls.next_leader(self._name, value))


def acquire(calls: Calls, call: Call[Any]) -> Lock | None:
    """Makes a call that acquires a lock. Returns `None` only if the call does not wait."""
    try:
        grant = wait(call)
        return None if grant is None else Lock(calls, call, grant)
    except BaseException:
        # Ctrl-C may come after the answer, and nobody would release the lock.
        call.cancel()
        raise


def _release_in_child(_: object = None) -> None:
    """Makes up for `atexit` in a child of `multiprocessing`, which ends with `os._exit`."""
    multiprocessing.util.Finalize(None, _release_after_threads, exitpriority=-100)


def _release_after_threads() -> None:
    """Releases all once the other threads have ended. A finalizer may run before they are told."""

    def others() -> list[threading.Thread]:
        own = (threading.current_thread(), threading.main_thread())
        return [it for it in threading.enumerate() if not it.daemon and it not in own]

    def release() -> None:
        while threads := others():
            threads[0].join()
        release_locks()

    if others():
        threading.Thread(target=release).start()
    else:
        release_locks()


# Callbacks run in reverse order, so those that the program registers later still have their locks.
atexit.register(release_locks)
multiprocessing.util.register_after_fork(_release_in_child, _release_in_child)
if multiprocessing.parent_process() is not None:
    _release_in_child()
