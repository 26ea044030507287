"""Test machines: a root file system and an init process, in namespaces of their own."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import network
from host import HERE, Failure, Word, expect, retry, run

# Limits every wait, so that a hung node fails the check. Sized for a busy machine with two cores.
TIMEOUT = 300

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NAMESPACES = ("--mount", "--pid", "--net", "--uts", "--ipc")


@dataclass(frozen=True)
class Boot:
    """What a machine boots. Changes go to an overlay, so `base` stays as it is."""

    base: Path
    command: Sequence[str]
    env: Mapping[str, str]
    user: int = 0
    group: int = 0
    volumes: Mapping[str, Path] = field(default_factory=dict)
    cgroups: bool = False

    def program(self) -> str:
        """Looks up the command as a container runtime does."""
        paths = [Path(directory, self.command[0]) for directory in self.env["PATH"].split(":")]
        found = [path for path in paths if os.path.lexists(self.base / path.relative_to("/"))]
        expect(found, f"{self.base} has no {self.command[0]}")
        return str(found[0])


class Machine:
    """A running machine. `close` must be called."""

    def __init__(self, net: network.Network, number: int, boot: Boot, scratch: Path) -> None:
        self.name, self.address, self._boot = f"n{number}", network.address(number), boot
        directory = Path(tempfile.mkdtemp(dir=scratch, prefix=f"{self.name}-"))
        self._console = directory / "console"
        self._cgroup = _create_cgroup() if boot.cgroups else None
        self._pid = 0
        with self._console.open("wb") as console:
            self._process = subprocess.Popen(
                self._boot_command(directory),
                stdin=subprocess.PIPE,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        try:
            retry(self._find_init, 30)
            net.connect(self._pid, number)
            assert self._process.stdin
            os.write(self._process.stdin.fileno(), b"\n")
            retry(self._expect_booted, 30)
        except (Failure, OSError) as error:
            self.close()
            raise Failure(f"{self.name} did not boot: {error}\n{self.console()}") from error

    def command(self, *words: Word) -> list[Word]:
        """Returns a command line that runs on the machine, as its user and with its variables."""
        variables = [f"{name}={value}" for name, value in self._boot.env.items()]
        ids = [f"--setuid={self._boot.user}", f"--setgid={self._boot.group}"]
        enter = [shutil.which("nsenter") or "nsenter", f"--target={self._pid}", *NAMESPACES]
        return ["env", "-i", *variables, *enter, *ids, *words]

    def run(self, *words: Word) -> str:
        """Runs a command on the machine, and returns its output."""
        return run(*self.command(*words), timeout=TIMEOUT)

    def shell(self, script: str) -> str:
        """Runs a script on the machine, which must have a shell."""
        return self.run("sh", "-ec", script).strip()

    def path(self, path: str) -> Path:
        """Returns the name under which the host sees one of the machine's files."""
        return Path(f"/proc/{self._pid}/root{path}")

    def console(self) -> str:
        """Returns the output of the init process."""
        return self._console.read_text(errors="replace")

    def stop(self, how: signal.Signals) -> int:
        """Signals the init process, and returns its exit code."""
        if self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self._pid or self._process.pid, how)
        try:
            return self._process.wait(TIMEOUT)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"{self.name} did not stop on {how.name}") from error

    def close(self) -> None:
        """Ends all processes of the machine, and with them its mounts."""
        self.stop(signal.SIGKILL)
        if self._cgroup:
            for directory, _, _ in os.walk(self._cgroup, topdown=False):
                os.rmdir(directory)

    def _boot_command(self, directory: Path) -> list[Word]:
        spec = vars(self._boot) | {"name": self.name, "directory": directory}
        spec["program"] = self._boot.program()
        unshare = ["unshare", *NAMESPACES, "--cgroup", "--propagation=private", "--kill-child"]
        init: list[Word] = [sys.executable, "-B", HERE / "boot.py", json.dumps(spec, default=str)]
        if not self._cgroup:
            return [*unshare, *init]
        return ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self._cgroup, *unshare, *init]

    def _find_init(self) -> None:
        children = run("ps", "-o", "pid=", "--ppid", str(self._process.pid))
        self._pid = int(children)

    def _expect_booted(self) -> None:
        words = Path(f"/proc/{self._pid}/cmdline").read_text().split("\0")
        expect(words[0] == self._boot.command[0], f"its first process is still {words[0]}")


def vacate_container(root: Path = Path("/sys/fs/cgroup")) -> None:
    """Moves a container's processes to the cgroup `init`, beside which Kubernetes gets its own.

    With cgroup v2, only a cgroup without processes passes its controllers on.
    """
    # Neither v1 nor the root cgroup of a whole machine has this file.
    if not (root / "cgroup.type").exists():
        return
    try:
        (root / "init").mkdir(exist_ok=True)
        for process in (root / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (root / "init/cgroup.procs").write_text(process)
        controllers = (root / "cgroup.controllers").read_text().split()
        (root / "cgroup.subtree_control").write_text(" ".join(f"+{it}" for it in controllers))
    except OSError as error:
        raise Failure(f"--container needs a container with --privileged: {error}") from error


def _create_cgroup() -> Path:
    """Creates a control group below that of this process, for a machine's systemd to manage."""
    mounts = run("findmnt", "--noheadings", "--list", "--types=cgroup2", "--output=TARGET").split()
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    [own] = [line.removeprefix("0::") for line in lines if line.startswith("0::")]
    try:
        return Path(tempfile.mkdtemp(dir=mounts[0] + own, prefix="coracle-package-"))
    except OSError as error:
        raise Failure(f"systemd needs a writable cgroup2 file system: {error}") from error
