"""The machine that makes the packages: its directories, its programs and how to run them."""

import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
HERE = Path(__file__).resolve().parent
_USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("CORACLE_CACHE") or _USER_CACHE / "coracle").resolve() / "package"

# The architecture as Linux and rpm name it, and as Debian and OCI do.
MACHINE = platform.machine().replace("arm64", "aarch64")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

# As `engines` in client/node/package.json.
NODE_MAJOR_MIN = 26

Word = str | Path


class Failure(Exception):
    """An error whose message is all that the user needs."""


def architecture() -> str:
    """Returns Debian's name for this machine's architecture."""
    if MACHINE not in ARCHITECTURES:
        raise Failure(f"packages are made on x86_64 and aarch64, not on {MACHINE}")
    return ARCHITECTURES[MACHINE]


def say(message: str) -> None:
    """Reports progress."""
    print(f"package: {message}", file=sys.stderr, flush=True)


def expect(condition: object, message: str) -> None:
    """Fails with the message unless the condition holds."""
    if not condition:
        raise Failure(message)


def run(
    *command: Word,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    live: bool = False,
    timeout: float | None = None,
) -> str:
    """Runs a command and returns its output. With `live`, its errors go to the terminal."""
    shown = shlex.join(map(str, command))
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C.UTF-8", **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=None if live else subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
            timeout=timeout,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"cannot run `{shown}`: {error}") from error
    if done.returncode != 0:
        output = (done.stdout + (done.stderr or "")).strip()
        raise Failure(f"`{shown}` exited with {done.returncode}\n{output}".strip())
    return done.stdout


def install(*packages: str) -> None:
    """Installs those of the Debian packages that are missing."""
    expect(shutil.which("dpkg-query"), "packages are made on Debian or Ubuntu")
    listed = run("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}\n")
    missing = [name for name in packages if f"installed {name}" not in listed.splitlines()]
    if not missing:
        return
    say(f"installing Debian packages: {' '.join(missing)}")
    sudo = [] if os.geteuid() == 0 else ["sudo"]
    apt = [*sudo, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-q"]
    run(*apt, "update")
    run(*apt, "-o", "DPkg::Lock::Timeout=120", "install", "-y", "--no-install-recommends", *missing)


def require(**packages: str) -> None:
    """Installs the Debian package of each program that is not on the PATH."""
    missing = {program: name for program, name in packages.items() if not shutil.which(program)}
    if missing:
        expect(shutil.which("dpkg-query"), f"install {', '.join(missing)} and run again")
        install(*missing.values())


def require_node() -> None:
    """Fails without a recent Node.js and npm. Debian's are too old to install them."""
    found = run("node", "--version").strip() if shutil.which("node") else "none"
    major = re.match(r"v(\d+)", found)
    expect(
        major and int(major[1]) >= NODE_MAJOR_MIN and shutil.which("npm"),
        f"the npm package needs Node.js {NODE_MAJOR_MIN} or later with npm (node on the PATH: "
        f"{found}): install both from https://nodejs.org/en/download",
    )


def sha256(path: Path) -> str:
    """Returns a file's checksum in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def empty_directory(path: Path) -> Path:
    """Creates a directory, and removes what it held."""
    if path.exists():
        shutil.rmtree(path)
    path.mkdir(parents=True)
    return path


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Writes a file, and creates its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Provides a directory in the cache, because /tmp may be small or forbid programs."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE, prefix="scratch-") as path:
        yield Path(path)


def retry(action: Callable[[], object], seconds: float) -> None:
    """Repeats an action until it does not fail. After the time limit, raises its last failure."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            action()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
