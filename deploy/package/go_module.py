"""Makes the Go module's archive, and runs its tests outside the checkout."""

from pathlib import Path

import source
from host import CACHE, CHECKOUT, empty_directory, run
from release import Release


def make(output: Path) -> None:
    """Writes the module as of the checkout's last commit, with the licences."""
    licences = [f"--add-file={file}" for file in sorted(CHECKOUT.glob("LICENSE-*"))]
    options = ["--prefix=coracle-go/", *licences, f"--output={output}"]
    source.git("-C", "client/go", "archive", *options, "HEAD")


def check(release: Release, program: Path) -> None:
    """Tests the archive against Debian's sources of its dependencies, as CI does."""
    run(_unpack(release) / "check", "test", env={"CORACLE_PROGRAM": str(program)})


def check_requirements(release: Release, program: Path) -> None:
    """Tests the archive against the versions in its go.mod, which come from $GOPROXY."""
    module = _unpack(release)
    root = run(module / "check", "go", "env", "GOROOT", live=True).strip()
    env = {"GOROOT": root, "CGO_ENABLED": "0", "CORACLE_PROGRAM": str(program)}
    run(f"{root}/bin/go", "mod", "tidy", cwd=module, env=env)
    run(f"{root}/bin/go", "test", "./...", cwd=module, env=env)


def _unpack(release: Release) -> Path:
    # At a fixed path, so that Go reuses its builds.
    directory = empty_directory(CACHE / "go")
    run("tar", "--no-same-owner", "-xzf", release.verified("go"), "-C", directory)
    return directory / "coracle-go"
