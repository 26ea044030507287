"""This machine's platform, as the wheel and the npm package name it."""

import sys
import sysconfig
from typing import Literal

from host import MACHINE

System = Literal["glibc", "musl", "macos"]

# The first release for Arm processors.
OLDEST_MACOS = "11.0"

# The platforms of the release workflow, as Rust names them.
TRIPLES = tuple(
    f"{machine}-{system}"
    for machine in ("x86_64", "aarch64")
    for system in ("unknown-linux-gnu", "unknown-linux-musl", "apple-darwin")
)


def system() -> System:
    """Returns the system that the modules are built for."""
    if sys.platform == "darwin":
        return "macos"
    return "musl" if "musl" in sysconfig.get_config_var("HOST_GNU_TYPE") else "glibc"


def wheel_tag(glibc: str) -> str:
    """Returns the platform tag of a wheel. Only manylinux uses the version of `glibc`."""
    apple = MACHINE.replace("aarch64", "arm64")
    return {
        "glibc": f"manylinux_{glibc.replace('.', '_')}_{MACHINE}",
        "musl": f"musllinux_1_2_{MACHINE}",
        "macos": f"macosx_{OLDEST_MACOS.replace('.', '_')}_{apple}",
    }[system()]


def node_file() -> str:
    """Returns the path in the npm package from which it loads the module."""
    arch = {"x86_64": "x64", "aarch64": "arm64"}[MACHINE]
    names = {"glibc": f"linux-{arch}-gnu", "musl": f"linux-{arch}-musl", "macos": f"darwin-{arch}"}
    return f"native/{names[system()]}.node"
