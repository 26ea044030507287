"""Turns the program and the modules into the files of a release."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import chart
import deb
import elf
import go_module
import image
import modules
import notices
import npm
import payload
import rpm
import source
import tarball
import wheel_file
from build import HARNESS
from host import CACHE, CHECKOUT, empty_directory, expect, install, say, scratch_directory, write
from release import FORMATS, PREVIOUS_COMMIT, Release, version_of

MAKERS = {
    "deb": deb.make,
    "rpm": rpm.make,
    "tarball": tarball.make,
    "image": image.make,
    "chart": chart.make,
}
CLIENT_MAKERS = {"wheel": wheel_file.make, "npm": npm.make}


def begin(directory: Path) -> Release:
    """Returns the checkout's release. Removes all files of the same version from the directory."""
    release = Release(directory, source.version(CHECKOUT))
    directory.mkdir(parents=True, exist_ok=True)
    for kind in (*FORMATS, "debug"):
        release.file(kind).unlink(missing_ok=True)
    return release


def current(program: Path, release: Release, formats: Sequence[str]) -> None:
    """Packs a program with the checkout's files."""
    _version(program, CHECKOUT)
    with scratch_directory() as scratch:
        payload.lay_out(program, CHECKOUT, scratch / "usr", release.file("debug"))
        harness = program.with_name(HARNESS)
        if harness.is_file():
            payload.add_program(harness, scratch / "usr/bin" / HARNESS)
        elif set(formats) - {"image", "chart"}:
            say(f"warning: {release.version} is not for release: {harness} is missing")
        texts = scratch / "usr" / payload.DOCUMENTS / "THIRD-PARTY-LICENSES.txt"
        write(texts, notices.of_program(CHECKOUT))
        _make(release, scratch, source.revision(), formats)


def client(kind: str, module: Path, release: Release) -> None:
    """Packs a module with the checkout's files."""
    expect(module.is_file(), f"{module} is missing: run `./x package build`")
    if obstacles := modules.obstacles(module):
        say(f"warning: {module} is not for release: it {', '.join(obstacles)}")
    tree = source.of_checkout()
    with scratch_directory() as scratch:
        licences = scratch / "licences"
        write(licences / "THIRD-PARTY-LICENSES.txt", notices.of_module(tree, modules.CRATES[kind]))
        for file in tree.glob("LICENSE-*"):
            shutil.copy(file, licences)
        made = CLIENT_MAKERS[kind](tree, module, licences, scratch, source.commit_time())
        output = Path(shutil.copy(made, release.directory))
    wanted = release.file(kind)
    expect(output == wanted, f"made {output.name}, but the workspace's version needs {wanted.name}")
    say(f"made {output} ({output.stat().st_size / 1e6:.1f} MB)")
    release.write_sums()


def go(release: Release) -> None:
    """Packs the Go module."""
    go_module.make(release.file("go"))
    say(f"made {release.file('go')}")
    release.write_sums()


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
