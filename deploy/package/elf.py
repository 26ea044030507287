"""What a program needs from the system that runs it."""

import re
from dataclasses import dataclass
from pathlib import Path

from host import run

# That of RHEL 8 and Debian 10.
OLDEST_GLIBC = (2, 28)
_PART_OF_GLIBC = re.compile(r"(lib(c|m|dl|rt|pthread|util)|ld-linux-[\w-]+)\.so\.\d+")


@dataclass(frozen=True)
class Needs:
    """The newest glibc that a symbol is from, other libraries, and a built-in search path."""

    glibc: tuple[int, ...]
    libraries: tuple[str, ...]
    search_path: bool

    def obstacles(self) -> list[str]:
        """Lists what keeps the program from running on every supported system."""
        found = [f"needs {library}" for library in self.libraries]
        if self.glibc > OLDEST_GLIBC:
            found.append(f"needs glibc {self.glibc_version()}")
        if self.search_path:
            found.append("has a library search path")
        return found

    def glibc_version(self) -> str:
        """Returns the version for a package's dependencies."""
        return ".".join(map(str, max(self.glibc, OLDEST_GLIBC)))


def needs(program: Path) -> Needs:
    """Reads a program's dynamic section."""
    text = run("readelf", "--wide", "--dynamic", "--version-info", program)
    versions = re.findall(r"Name: GLIBC_([\d.]+)", text)
    libraries = re.findall(r"\(NEEDED\).*\[(.+)\]", text)
    return Needs(
        glibc=max((tuple(map(int, version.split("."))) for version in versions), default=()),
        libraries=tuple(name for name in libraries if not _PART_OF_GLIBC.fullmatch(name)),
        search_path="(RPATH)" in text or "(RUNPATH)" in text,
    )
