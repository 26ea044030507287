"""Hands calls to the native thread and waits for their answers.

That thread never calls Python. It puts each answer into the caller's mailbox, and writes a byte to
the mailbox's socket if it was empty. The owner reads the byte first and then takes all answers: in
the other order, an answer could stay behind without a byte.

Nothing here takes a lock, so signal handlers and finalizers may make calls at any point.
"""

import asyncio
import contextvars
import os
import posix  # Unlike `os`, gevent and eventlet leave it unpatched.
import socket
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from sys import modules
from typing import Any, TypeVar

from ._errors import CoracleError, create_error
from ._greenlets import HubMailbox, Library, library_of
from ._native import Call, Failure, Mailbox, abandon, pause, resume, run_briefly, stop_if_unused
from ._tracing import API, begin

T = TypeVar("T")

# Limits the mailboxes kept for later blocking calls, as each has two descriptors. Those beyond it
# are closed after their call.
IDLE_MAILBOXES_MAX = 64
# Limits one read of wake-up bytes. Rarely is there more than one; the next read takes any rest.
WAKE_BYTES_MAX = 64
# Limits one wait for a wake-up byte. The owner then notices a fork that is stuck on its call, or a
# signal that came just before the wait.
TICK_MS = 50

_mailboxes: weakref.WeakSet[Mailbox] = weakref.WeakSet()
_idle: list[Mailbox] = []
# By the loop's `id`. The references are weak, because a mailbox's futures refer to their loop.
_loops: dict[int, "weakref.ref[_LoopMailbox]"] = {}
_hubs: weakref.WeakKeyDictionary[Any, HubMailbox] = weakref.WeakKeyDictionary()


def wait(call: Call[T]) -> T:
    """Makes a call, and blocks this thread or greenlet until it ends."""
    if API in modules and (span := begin(call)):
        with span:
            return wait(call)
    # Looked up each time, because a program may patch after its first call.
    if library_of(socket.socket):
        [outcome] = wait_all([call])
        if isinstance(outcome, CoracleError):
            raise outcome
        return outcome
    mailbox = _lease()
    try:
        result: Any = mailbox.submit(call)
        if result is None:
            result = _receive(mailbox)[0][1]
    except BaseException:
        # The mailbox is not reused, so a late answer cannot reach another call.
        call.cancel()
        raise
    _release(mailbox)
    if type(result) is Failure:
        raise _exception(result)
    return result  # type: ignore[no-any-return]


def wait_all(calls: Sequence[Call[T]]) -> list[T | CoracleError]:
    """Makes calls concurrently, and blocks until all have ended."""
    if API in modules and any(spans := [begin(call) for call in calls]):
        with ExitStack() as stack:
            for span in filter(None, spans):
                stack.enter_context(span)
            outcomes = wait_all(calls)
            for opened, outcome in zip(spans, outcomes, strict=True):
                if opened and isinstance(outcome, CoracleError):
                    opened.fail(outcome)
        return outcomes
    library = library_of(socket.socket)
    shared = _hub_mailbox(library) if library else None
    results = shared.wait(calls) if shared else _block(calls)
    if results is None:
        raise _forked()
    ordered = (results[call.id] for call in calls)
    return [_exception(result) if type(result) is Failure else result for result in ordered]


async def answer(call: Call[T]) -> T:
    """Makes a call, and suspends this task until it ends."""
    if API in modules and (span := begin(call)):
        with span:
            return await answer(call)
    loop = asyncio.get_running_loop()
    reference = _loops.get(id(loop))
    mailbox = (reference and reference()) or _LoopMailbox(loop)
    try:
        future = mailbox.futures[call.id] = loop.create_future()
        result: Any = mailbox.native.submit(call)
        if result is None:
            if not mailbox.is_ticking:
                mailbox.tick_after(TICK_MS / 1000)
            result = await future
    except BaseException:
        call.cancel()
        raise
    finally:
        mailbox.futures.pop(call.id, None)
    if type(result) is Failure:
        raise _exception(result)
    return result  # type: ignore[no-any-return]


async def answer_all(calls: Sequence[Call[T]]) -> list[T | CoracleError]:
    """Makes calls concurrently, and suspends this task until all have ended."""

    async def attempt(call: Call[T]) -> T | CoracleError:
        try:
            return await answer(call)
        except CoracleError as error:
            return error

    return await asyncio.gather(*map(attempt, calls))


def close_if_unused() -> None:
    """Closes the shared descriptors if no client is open, as a daemon would close them unseen."""
    if stop_if_unused():
        _idle.clear()


class _LoopMailbox:
    """An event loop's mailbox. The loop's reader keeps it alive, so it closes with the loop."""

    __slots__ = ("__weakref__", "answers", "futures", "is_ticking", "loop", "native")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.native = _create(blocking=False)
        self.futures: dict[int, asyncio.Future[Any]] = {}
        self.answers: list[tuple[int, Any]] = []
        self.is_ticking = False
        # The reader would otherwise keep the context variables of the first caller.
        contextvars.Context().run(loop.add_reader, self.native.fd, self.deliver)
        key, loops = id(loop), _loops

        def forget(reference: "weakref.ref[_LoopMailbox]") -> None:
            if loops.get(key) is reference:
                loops.pop(key, None)

        loops[key] = weakref.ref(self, forget)

    def tick_after(self, seconds: float) -> None:
        self.loop.call_later(seconds, self.tick, context=contextvars.Context())
        self.is_ticking = True

    def tick(self) -> None:
        self.is_ticking = False
        if self.futures:
            self.tick_after(0 if run_briefly() else TICK_MS / 1000)

    def deliver(self) -> None:
        futures, answers = self.futures, self.answers
        try:
            self.native.take_into(answers)
            is_empty = not answers
            for number, result in answers:
                future = futures.get(number)
                if future is not None and not future.done():
                    future.set_result(result)
            answers.clear()
        except BaseException:
            # A signal handler has raised. No byte announces the remaining answers again.
            self.loop.call_soon(self.deliver)
            raise
        if is_empty and self.native.is_inherited:
            self.loop.remove_reader(self.native.fd)
            for future in futures.values():
                if not future.done():
                    future.set_exception(_forked())


def _create(*, blocking: bool) -> Mailbox:
    try:
        mailbox = Mailbox(blocking, TICK_MS)
    except OSError as error:
        message = (
            f"cannot create the socket pair that a call waits on: {error}; "
            "raise `ulimit -n`, or let fewer threads call at once"
        )
        raise create_error(message, {"kind": "Overloaded", "retryable": True}) from error
    _mailboxes.add(mailbox)
    return mailbox


def _lease() -> Mailbox:
    try:
        # A fork that runs no hooks leaves the parent's mailboxes here.
        while (mailbox := _idle.pop()).is_inherited:
            pass
        return mailbox
    except IndexError:
        pass
    return _create(blocking=True)


def _release(mailbox: Mailbox) -> None:
    if len(_idle) < IDLE_MAILBOXES_MAX:
        _idle.append(mailbox)


def _block(calls: Sequence[Call[Any]]) -> dict[int, Any]:
    """Makes calls, blocks this thread until all have ended, and returns the results by number."""
    mailbox = _lease()
    results: dict[int, Any] = {}
    try:
        for call in calls:
            if refusal := mailbox.submit(call):
                results[call.id] = refusal
        while len(results) < len(calls):
            results.update(_receive(mailbox))
    except BaseException:
        for call in calls:
            call.cancel()
        raise
    _release(mailbox)
    return results


def _receive(mailbox: Mailbox) -> list[tuple[int, Any]]:
    """Blocks until the mailbox has answers, and takes them."""
    answers: list[tuple[int, Any]] = []
    while not answers:
        try:
            if not posix.read(mailbox.fd, WAKE_BYTES_MAX):
                raise _forked()
        except BlockingIOError:
            while not answers and run_briefly():
                mailbox.take_into(answers)
        else:
            mailbox.take_into(answers)
    return answers


def _hub_mailbox(library: Library) -> HubMailbox | None:
    """Returns the mailbox of this thread's greenlets, unless the caller must block them all."""
    hub = library.get_hub()
    mailbox = _hubs.get(hub)
    if mailbox is None or mailbox.native.is_inherited:
        mailbox = _hubs[hub] = HubMailbox(library, _create(blocking=False), TICK_MS / 1000)
    return mailbox if mailbox.can_switch(hub) else None


def _exception(failure: Failure) -> CoracleError:
    return create_error(failure.message, failure.fields())


def _forked() -> CoracleError:
    message = "the process forked during this call, and only the parent continues it"
    return create_error(message, {"kind": "Closed", "outcome": "unknown"})


def _leave_mailboxes_to_parent() -> None:
    """Points the inherited descriptors at an ended pipe.

    A greenlet that waited during the fork also exists in the child. It must not read the byte that
    wakes the parent.
    """
    abandon()
    _idle.clear()
    _loops.clear()
    _hubs.clear()
    inherited = [mailbox for mailbox in _mailboxes if mailbox.is_inherited]
    if not inherited:
        return
    reader, writer = posix.pipe()
    posix.close(writer)
    for mailbox in inherited:
        posix.dup2(reader, mailbox.fd, inheritable=False)
        # A daemon may close the descriptor, reuse its number, and fork again.
        _mailboxes.discard(mailbox)
    posix.close(reader)


os.register_at_fork(
    before=pause,
    after_in_parent=resume,
    after_in_child=_leave_mailboxes_to_parent,
)
