"""The names of a release's files, and what all packages say about the program."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import target
from host import MACHINE, architecture, expect, run, sha256, write

# The commit of the release before, from which the checks upgrade.
PREVIOUS_COMMIT = "fb94c7a7"

SUMMARY = "A strongly consistent, sharded key-value service"
DESCRIPTION = "The server and the command line of Coracle, with a systemd unit."
LICENSE = "MIT OR Apache-2.0"

SERVER_FORMATS = ("deb", "rpm", "tarball", "image", "chart")
CLIENT_FORMATS = ("wheel", "npm")
FORMATS = (*SERVER_FORMATS, *CLIENT_FORMATS, "go")
SUMS = "SHA256SUMS"


@dataclass(frozen=True)
class Release:
    """The files of one version, for this machine's architecture."""

    directory: Path
    version: str

    @property
    def tag(self) -> str:
        """The tag of the version's commit."""
        return f"v{self.version}"

    @property
    def sums(self) -> Path:
        """The list of the files and their checksums."""
        return self.directory / SUMS

    def image(self, machine: str) -> Path:
        """Returns the path of the image for any architecture."""
        return self.directory / f"coracle-{self.version}-image-{machine}.tar"

    def file(self, kind: str) -> Path:
        """Returns the path of one of FORMATS, or of `debug`."""
        if kind == "wheel":
            # Its name depends on the glibc that its module needs.
            pattern = f"coracle_kv-{self.version}-*-{target.wheel_tag('*')}.whl"
            return max(self.directory.glob(pattern), default=self.directory / pattern)
        names = {
            "deb": f"coracle_{self.version}_{architecture()}.deb",
            "rpm": f"coracle-{self.version}-1.{MACHINE}.rpm",
            "tarball": f"coracle-{self.version}-linux-{MACHINE}.tar.gz",
            "image": self.image(MACHINE).name,
            "chart": f"coracle-{self.version}.tgz",
            "npm": f"coracle-kv-{self.version}.tgz",
            "go": f"coracle-{self.version}-go.tar.gz",
            "debug": f"coracle-{self.version}-linux-{MACHINE}.debug",
        }
        return self.directory / names[kind]

    def write_sums(self, files: Sequence[Path] = ()) -> None:
        """Lists the checksums of some files, by default of this machine's that exist."""
        files = files or [self.file(kind) for kind in (*FORMATS, "debug")]
        lines = [f"{sha256(file)}  {file.name}\n" for file in sorted(files) if file.exists()]
        write(self.sums, "".join(lines))

    def verified(self, kind: str) -> Path:
        """Returns the path of a file that has the listed checksum."""
        return self._verify(self.file(kind))

    def listed(self) -> list[Path]:
        """Returns the files of all platforms, which have the listed checksums."""
        return self.matching("*")

    def matching(self, pattern: str) -> list[Path]:
        """Like `listed`, but only the files with some names. There must be one."""
        expect(
            self.sums.exists(), f"{self.sums} is missing: download it, or run `./x package pack`"
        )
        files = [self.directory / name for name in self.sums.read_text().split()[1::2]]
        found = [self._verify(file) for file in files if file.match(pattern)]
        expect(found, f"{self.sums} lists no {pattern}")
        return found

    def _verify(self, file: Path) -> Path:
        sums = self.sums
        expect(file.exists() and sums.exists(), f"{file} or {sums} is missing")
        listed = f"{sha256(file)}  {file.name}" in sums.read_text().splitlines()
        expect(listed, f"{file} does not have the checksum in {sums}")
        return file


def in_directory(directory: Path) -> Release:
    """Returns the release whose packages are in a directory."""
    sums = directory / SUMS
    expect(sums.exists(), f"{sums} is missing: download it, or run `./x package pack`")
    names = sums.read_text().replace("_", "-").replace("coracle-kv-", "coracle-").split()[1::2]
    versions = {name.removesuffix(".tgz").split("-")[1] for name in names}
    expect(len(versions) == 1, f"{sums} must list the files of one version")
    return Release(directory, versions.pop())


def version_of(program: Path) -> str:
    """Asks a program for its version."""
    words = run(program, "--version").split()
    expect(len(words) > 1 and words[0] == "coracle", f"{program} is not a build of Coracle")
    return words[1]
