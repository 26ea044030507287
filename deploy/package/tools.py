"""Installs the tools that make and check the wheel and the npm package."""

import hashlib
import importlib.util
import sys
from pathlib import Path

from host import CACHE, install, require_node, run, say, write

PYTHON_PINS = ("maturin==1.17.0", "wheel==0.48.0", "mypy==2.5.0")


def python(pins: tuple[str, ...] = PYTHON_PINS) -> Path:
    """Returns the directory of some packages' programs. Installs them on first use."""
    key = hashlib.sha256(repr((pins, sys.version)).encode()).hexdigest()[:16]
    directory = CACHE / "tools" / key
    if not (directory / "complete").exists():
        say(f"installing {', '.join(pins)} into {directory}")
        run(venv(directory) / "pip", "install", "--quiet", *pins)
        write(directory / "complete", "")
    return directory / "bin"


def venv(directory: Path) -> Path:
    """Creates a virtual environment that has only pip, and returns its directory of programs."""
    if not importlib.util.find_spec("ensurepip"):
        install("python3-venv")
    run(sys.executable, "-m", "venv", "--clear", directory)
    return directory / "bin"


def npm_ci(project: Path) -> None:
    """Installs the development dependencies of a project's lock file."""
    require_node()
    run("npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", cwd=project)
