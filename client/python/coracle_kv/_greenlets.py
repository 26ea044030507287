"""Lets the greenlets of one thread share a mailbox, so that thousands need two descriptors.

While any of them waits, one more greenlet, the reader, takes the answers and hands them over.
"""

import contextlib
import functools
import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ._native import Call, Mailbox, run_briefly

# How often a waiting greenlet checks that no exception has ended the reader.
READER_CHECK_SECONDS = 1
# The reader's wait while a fork is stuck: just enough to let other greenlets run.
SHORTEST_WAIT_SECONDS = 0.001


@dataclass(frozen=True, eq=False)
class Library:
    """The parts of gevent or eventlet that waiting needs."""

    get_hub: Callable[[], Any]
    current: Callable[[], Any]
    spawn: Callable[..., Any]
    semaphore: Callable[[int], Any]
    wait_read: Callable[..., object]


@functools.cache
def library_of(socket_class: type) -> Library | None:
    """Returns the library that has replaced `socket.socket`, if any."""
    packages = {base.__module__.partition(".")[0] for base in getattr(socket_class, "__mro__", ())}
    load = importlib.import_module
    if "gevent" in packages:
        gevent, wait_read = load("gevent"), load("gevent.socket").wait_read
        semaphore = load("gevent.lock").Semaphore
        return Library(gevent.get_hub, gevent.getcurrent, gevent.spawn, semaphore, wait_read)
    if "eventlet" in packages:
        eventlet, hubs = load("eventlet"), load("eventlet.hubs")
        wait_read = functools.partial(hubs.trampoline, read=True)
        semaphore = eventlet.Semaphore
        return Library(hubs.get_hub, eventlet.getcurrent, eventlet.spawn, semaphore, wait_read)
    return None


class HubMailbox:
    """The mailbox of one thread's greenlets. It refers to their hub only while one waits."""

    def __init__(self, library: Library, native: Mailbox, tick_seconds: float) -> None:
        self.library, self.native, self.tick_seconds = library, native, tick_seconds
        self.reader: Any = None
        self.answers: list[tuple[int, Any]] = []
        # By call number: the caller's results, and the semaphore on which it waits.
        self.waiting: dict[int, tuple[dict[int, Any], Any]] = {}

    def can_switch(self, hub: Any) -> bool:
        """Returns false for a finalizer or signal handler that runs in the hub or the reader."""
        return self.library.current() not in (getattr(hub, "greenlet", hub), self.reader)

    def wait(self, calls: Sequence[Call[Any]]) -> dict[int, Any] | None:
        """Makes calls, and returns their results by number. Returns `None` in a forked child."""
        results: dict[int, Any] = {}
        ended = self.library.semaphore(0)
        try:
            for call in calls:
                self.waiting[call.id] = (results, ended)
                if refusal := self.native.submit(call):
                    results[call.id] = refusal
            while len(results) < len(calls):
                if self.native.is_inherited:
                    return None
                if self.reader is None or self.reader.dead:
                    self.reader = self.library.spawn(self._read)
                ended.acquire(timeout=READER_CHECK_SECONDS)
        except BaseException:
            for call in calls:
                call.cancel()
            raise
        finally:
            for call in calls:
                self.waiting.pop(call.id, None)
        return results

    def _read(self) -> None:
        current = self.library.current()
        try:
            while self.waiting and self.reader is current and not self.native.is_inherited:
                seconds = SHORTEST_WAIT_SECONDS if run_briefly() else self.tick_seconds
                with contextlib.suppress(TimeoutError):
                    wait_read = self.library.wait_read
                    wait_read(self.native.fd, timeout=seconds, timeout_exc=TimeoutError())
                self._deliver()
        finally:
            if self.reader is current:
                self.reader = None

    def _deliver(self) -> None:
        """Hands the answers over. After an exception at any point, the next reader repeats it."""
        self.native.take_into(self.answers)
        for number, result in self.answers:
            if caller := self.waiting.get(number):
                results, ended = caller
                results[number] = result
                ended.release()
                self.waiting.pop(number, None)
        self.answers.clear()
