"""Installs frameworks and interpreters into the cache, once for each set of pinned versions."""

import fcntl
import hashlib
import os
import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

from process import Command, Process, expect

HERE = Path(__file__).resolve().parent
PYTHON_PACKAGE = HERE.parent / "python"
NODE_PACKAGE = HERE.parent / "node"

_USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("CORACLE_CACHE") or _USER_CACHE / "coracle").resolve() / "frameworks"

# Django's wheel leaves out the tests.
DJANGO_SOURCE = (
    "Django==5.2.20 --hash=sha256:37a2895b4039ad388ffc8fb62603aba497b0c2fe884eb40ead3e8ad7a3ccad57"
)

# Longest wait for one installation, in seconds: enough to compile a package that has no wheel.
INSTALL_MAX = 900

NPM_INSTALL = ("npm", "install", "--no-audit", "--no-fund", "--no-package-lock")


def python(
    requirements: Path = HERE / "requirements.txt", base: Path = Path(sys.executable)
) -> Path:
    """Returns the interpreter of a virtual environment that has the requirements."""

    def install(directory: Path) -> None:
        _run(directory, [base, "-m", "venv", "."])
        _run(directory, [directory / "bin/python", "-m", "pip", "install", "-r", requirements])

    return _cached("venv", f"{base.resolve()} {requirements.read_text()}", install) / "bin/python"


def django_tests() -> Path:
    """Returns a directory that holds `cache`, the package of Django's cache tests."""

    def install(directory: Path) -> None:
        (directory / "source.txt").write_text(DJANGO_SOURCE)
        download = ["download", "--no-deps", "--no-binary=django", "-r", "source.txt"]
        _run(directory, [python(), "-m", "pip", *download])
        (directory / "cache").mkdir()
        with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
            for member in archive:
                path = Path(member.name)
                if path.match("*/tests/cache/*.py") and (file := archive.extractfile(member)):
                    (directory / "cache" / path.name).write_bytes(file.read())

    return _cached("django-tests", DJANGO_SOURCE, install)


def node_project(directory: Path) -> Path:
    """Creates a project with the programs, the frameworks, and `coracle-kv` as if installed."""

    def install(cached: Path) -> None:
        shutil.copy(HERE / "package.json", cached)
        # Only sqlite3 needs its script, and only other stores' tests need sqlite3.
        _run(cached, [*NPM_INSTALL, "--ignore-scripts"])

    modules = _cached("npm", (HERE / "package.json").read_text(), install) / "node_modules"
    (directory / "node_modules").symlink_to(modules)
    project = directory / "project"
    shutil.copytree(HERE / "programs", project)
    shutil.copy(HERE / "package.json", project)
    # Through a link, the package would load the checkout's express-session instead of this one.
    package = project / "node_modules/coracle-kv"
    shutil.copytree(NODE_PACKAGE / "lib", package / "lib")
    shutil.copy(NODE_PACKAGE / "package.json", package)
    (package / "native").symlink_to(NODE_PACKAGE / "native")
    return project


def python_version(version: str) -> Path:
    """Returns Python of a version such as 3.11: this one, conda-forge's, or one on the PATH."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return Path(sys.executable)
    if not shutil.which("micromamba"):
        found = shutil.which(f"python{version}")
        expect(found, f"put python{version} on the PATH, or micromamba to download it")
        return Path(str(found))

    def install(directory: Path) -> None:
        create = ["micromamba", "create", "--yes", "--override-channels", "--channel=conda-forge"]
        # Leaves out free-threaded builds, which the client does not support. They began with 3.13.
        major, minor = version.split(".")
        build = f"python={version}.*=" + (f"*_cp{major}{minor}" if int(minor) >= 13 else "*")
        _run(directory, [*create, f"--prefix={directory}/conda", build])

    return _cached(f"python-{version}", version, install) / "conda/bin/python"


def node_version(version: str) -> Path:
    """Returns the directory of the `node` program of an exact version."""

    def install(directory: Path) -> None:
        (directory / "package.json").write_text("{}")
        _run(directory, [*NPM_INSTALL, f"node@{version}"])

    return _cached(f"node-{version}", version, install) / "node_modules/node/bin"


def _cached(name: str, pins: str, install: Callable[[Path], None]) -> Path:
    directory = CACHE / f"{name}-{hashlib.sha256(pins.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            print(f"installing {directory}", file=sys.stderr)
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            install(directory)
            (directory / "complete").touch()
    return directory


def _run(directory: Path, command: Command) -> None:
    with Process(command, directory / "install.log") as process:
        process.finish(INSTALL_MAX)
