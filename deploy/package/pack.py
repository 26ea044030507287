"""Turns one program into the files of a release."""

from collections.abc import Sequence
from pathlib import Path

import chart
import deb
import elf
import image
import notices
import payload
import rpm
import source
import tarball
from host import CACHE, CHECKOUT, empty_directory, expect, install, say, scratch_directory, write
from release import FORMATS, PREVIOUS_COMMIT, Release, version_of

MAKERS = {
    "deb": deb.make,
    "rpm": rpm.make,
    "tarball": tarball.make,
    "image": image.make,
    "chart": chart.make,
}


def current(program: Path, directory: Path, formats: Sequence[str]) -> Release:
    """Packs a program with the checkout's files. Replaces all files of the same version."""
    release = Release(directory, _version(program, CHECKOUT))
    directory.mkdir(parents=True, exist_ok=True)
    for kind in FORMATS:
        release.file(kind).unlink(missing_ok=True)
    with scratch_directory() as scratch:
        payload.lay_out(program, CHECKOUT, scratch / "usr", release.file("debug"))
        texts = scratch / "usr" / payload.DOCUMENTS / "THIRD-PARTY-LICENSES.txt"
        write(texts, notices.collect(CHECKOUT))
        _make(release, scratch, source.revision(), formats)
    return release


def previous(program: Path, formats: Sequence[str]) -> Release:
    """Packs the release before with its own unit and settings, for the checks to upgrade from."""
    tree = source.of_commit(PREVIOUS_COMMIT)
    release = Release(empty_directory(CACHE / "previous"), _version(program, tree))
    with scratch_directory() as scratch:
        payload.lay_out(program, tree, scratch / "usr", None)
        _make(release, scratch, PREVIOUS_COMMIT, formats)
    return release


def _version(program: Path, tree: Path) -> str:
    install("binutils")
    found, wanted = version_of(program), source.version(tree)
    expect(found == wanted, f"{program} has version {found}, but its sources have {wanted}")
    return found


def _make(release: Release, scratch: Path, revision: str, formats: Sequence[str]) -> None:
    needs = elf.needs(scratch / "usr/bin/coracle")
    unknown = set(needs.libraries) - set(deb.LIBRARY_PACKAGES)
    expect(not unknown, f"the program needs {', '.join(unknown)}: use `./x package build`")
    if needs.obstacles():
        say(f"warning: {release.version} is not for release: it {', '.join(needs.obstacles())}")
    files = payload.Payload(scratch / "usr", release.version, revision, source.commit_time(), needs)
    for kind in formats:
        output = release.file(kind)
        MAKERS[kind](files, empty_directory(scratch / kind), output)
        say(f"made {output} ({output.stat().st_size / 1e6:.1f} MB)")
    release.write_sums()
