"""Runs `coracle-jepsen test` as a user would: the manual's page, all faults, and the cleanup."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from programs import DEADLINE_SECONDS, PACKAGES, until
from test_tutorial import follow

PAGE = Path(__file__).parents[3] / "docs" / "testing.md"
HARNESS = Path(os.environ.get("CORACLE_PROGRAM", "coracle")).absolute().with_name("coracle-jepsen")
FAULTS = 8

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not HARNESS.exists(),
    reason="needs coracle-jepsen beside $CORACLE_PROGRAM",
)

# Counts until the file `stop` exists. The client's own retries must hide every fault.
COUNTER = """
import os
from coracle_kv import Client

assert "CORACLE_TOKEN" not in os.environ
credentials = os.environ["CORACLE_CREDENTIALS"]
kv = Client(os.environ["CORACLE_ENDPOINTS"], credentials=credentials, timeout=60)
count = 0
while not os.path.exists("stop"):
    count += 1
    assert kv.increment("count") == count
"""

# Leaves a daemon that has its own session and ignores SIGTERM, and then runs its arguments.
DAEMON = """
(setsid sh -c 'trap "" TERM; touch started; exec sleep 600' &)
until [ -e started ]; do sleep 0.1; done
"$@"
"""


@pytest.fixture
def env(tmp_path):
    """Variables with the harness and Python on the path. Scratch folders go below the test's."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "coracle-jepsen").symlink_to(HARNESS)
    (programs / "python").symlink_to(sys.executable)
    return os.environ | {
        "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": PACKAGES,
        "TMPDIR": str(tmp_path),
        "CORACLE_CLIENT_LOG": "off",
    }


@contextlib.contextmanager
def harness(folder, env, *arguments):
    """Starts the harness in a process group, as a terminal would. Yields it and its output."""
    log = folder / "harness.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            ["coracle-jepsen", "test", *arguments],
            cwd=folder,
            env=env,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield process, log.read_text
    finally:
        for left in processes_in(folder):
            with contextlib.suppress(ProcessLookupError):
                os.kill(left, signal.SIGKILL)
        process.wait()
        print(log.read_text())


def processes_in(folder):
    """Returns the processes that work in a folder: a harness, its nodes and its command's."""
    found = []
    for link in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (link / "cwd").readlink() == folder.resolve():
                found.append(int(link.name))
    return found


def is_paused(process):
    """Tells whether a process is stopped. Its state follows its name, which is in brackets."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2].startswith("T")
    return False


def test_the_page_finds_the_bug_and_passes_after_the_mend(tmp_path, env):
    assert follow(PAGE.read_text(encoding="utf-8"), tmp_path, env) == []


def test_a_sound_program_passes_every_fault_over_tls(tmp_path, env):
    arguments = ["--tls", "--seed", "1", "--", "python", "-c", COUNTER]
    with harness(tmp_path, env | {"CORACLE_TOKEN": "own"}, *arguments) as (process, output):
        # The start of the second round shows that the first has ended.
        for count in range(1, FAULTS + 2):
            until(lambda n=count: output().count(" s: ") >= n or process.poll() is not None)
        (tmp_path / "stop").touch()
        assert process.wait(DEADLINE_SECONDS) == 0
        for absent in ["not reached", "answers lost: 0", "writes doubled: 0"]:
            assert absent not in output()


def test_a_command_leaves_no_daemon(tmp_path, env):
    arguments = ["--", "sh", "-c", DAEMON, "sh", "sh", "-c", "exit 3"]
    with harness(tmp_path, env, *arguments) as (process, output):
        assert process.wait(DEADLINE_SECONDS) == 1
        assert "the command exited with 3\n" in output()
        assert processes_in(tmp_path) == []


@pytest.mark.parametrize(
    ("send", "number"),
    [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM)],
    ids=["ctrl-c", "term"],
)
def test_a_signal_during_a_pause_leaves_no_process(tmp_path, env, send, number):
    arguments = ["--faults", "pause", "--", "sh", "-c", DAEMON, "sh", "sleep", "600"]
    with harness(tmp_path, env, *arguments) as (process, output):
        until(lambda: " s: pause" in output() and (tmp_path / "started").exists())
        send(process.pid, number)
        assert process.wait(DEADLINE_SECONDS) == 2
        assert f"stopped by {number.name}" in output()
        assert "again: coracle-jepsen test --seed " in output()
        assert processes_in(tmp_path) == []


def test_a_killed_harness_leaves_no_paused_node(tmp_path, env):
    with harness(tmp_path, env, "--faults", "pause", "--", "sleep", "600") as (process, _):
        until(lambda: any(map(is_paused, processes_in(tmp_path))))
        process.kill()
        until(lambda: processes_in(tmp_path) == [])
