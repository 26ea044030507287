"""Runs Python programs in processes of their own, for tests of forks, signals and exits."""

import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path

import coracle_kv

# Limits each wait, generously: the machine may be busy.
DEADLINE_SECONDS = 60

# The folder that holds the package under test, be it the checkout or an installed wheel.
PACKAGES = str(Path(coracle_kv.__file__).parent.parent)


def run(source: str, *arguments: object, cwd: Path | None = None) -> str:
    """Returns the output of a program, which must succeed and print no warning or traceback."""
    command = [sys.executable, "-c", textwrap.dedent(source), *map(str, arguments)]
    paths = os.pathsep.join([PACKAGES, str(Path(__file__).parent)])
    env = os.environ | {"PYTHONPATH": paths, "CORACLE_CLIENT_LOG": "off"}
    # Programs fork while threads run, on purpose.
    env["PYTHONWARNINGS"] = "default,ignore:This process:DeprecationWarning"
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=cwd, env=env, stdout=pipe, stderr=pipe, text=True, start_new_session=True
    ) as process:
        try:
            output, errors = process.communicate(timeout=DEADLINE_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    assert (process.returncode, errors) == (0, ""), errors
    return output


def until(is_done: Callable[[], object]) -> None:
    """Polls until a condition holds."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.002)


def descriptors() -> int:
    """Returns the number of open file descriptors."""
    return len(os.listdir("/dev/fd"))


def fork(work: Callable[[], object]) -> int:
    """Runs a function in a child process, and returns the child's id."""
    if child := os.fork():
        return child
    try:
        work()
    except BaseException:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    os._exit(0)


def join(child: int) -> None:
    """Waits for a child process, which must succeed."""
    assert os.waitpid(child, 0)[1] == 0
