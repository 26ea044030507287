"""Runs child processes, and waits for conditions."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self, TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]

# Longest wait for a program or condition, in seconds: several times what a busy machine needs.
WAIT_MAX = 120

# Lines of a log that a failure shows.
LOG_LINES_MAX = 60


class Failure(Exception):
    """A check failed, or could not run."""


def expect(condition: object, message: str) -> None:
    """Fails with the message unless the condition holds."""
    if not condition:
        raise Failure(message)


def wait_for(what: str, probe: Callable[[], T | None]) -> T:
    """Polls until `probe` returns something true, and returns that."""
    deadline = time.monotonic() + WAIT_MAX
    while not (found := probe()):
        expect(time.monotonic() < deadline, f"waited {WAIT_MAX} s in vain for {what}")
        time.sleep(0.05)
    return found


def inherited() -> dict[str, str]:
    """Returns the environment without settings that are meant for the user's own cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("CORACLE_")}


class Process:
    """A program that writes to a log. Leaving its `with` block kills it and its children."""

    def __init__(
        self,
        command: Command,
        log: Path,
        variables: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> None:
        self.log = log
        with log.open("wb") as output:
            self._child = subprocess.Popen(
                command,
                cwd=directory or log.parent,
                env={**inherited(), **(variables or {})},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Sends SIGKILL to the process group, unless the program has been seen to exit."""
        if self._child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._child.pid, signal.SIGKILL)
            self._child.wait()

    def expect_running(self) -> None:
        """Fails if the program has exited."""
        if self._child.poll() is not None:
            raise self.failure(f"exited early with status {self._child.returncode}")

    def finish(self, seconds: float = WAIT_MAX, statuses: Sequence[int] = (0,)) -> str:
        """Waits until the program exits successfully, and returns its output."""
        try:
            status = self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise self.failure(f"did not exit within {seconds} s") from None
        if status not in statuses:
            raise self.failure(f"exited with status {status}")
        return self.log.read_text(errors="replace")

    def stop(self) -> str:
        """Asks the program to shut down, expects that it does, and returns its output."""
        self.expect_running()
        self._child.terminate()
        return self.finish(statuses=(0, -signal.SIGTERM))

    def failure(self, what: str) -> Failure:
        """Returns a failure that shows the end of the log."""
        lines = self.log.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
        return Failure("\n    ".join([f"{self.log.stem} {what}; {self.log} ends with:", *lines]))
