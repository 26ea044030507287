"""Joins the packages that several platforms have made into one release."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

import target
from host import ARCHITECTURES, expect, require_node, run, say, scratch_directory, write
from release import Release


def join(parts: Sequence[Release], merged: Release, repository: str | None) -> None:
    """Copies the parts' files. Their npm packages differ only in the module, and become one."""
    for part in parts:
        found = f"{part.directory} has version {part.version}"
        expect(part.version == merged.version, f"{found}, but the checkout has {merged.version}")
    files = [file for part in parts for file in part.listed()]
    packages = [file for file in files if file.name == merged.file("npm").name]
    others = [file for file in files if file not in packages]
    names = [file.name for file in others]
    twice = sorted({name for name in names if names.count(name) > 1})
    expect(not twice, f"--from must name each platform once, but several have {', '.join(twice)}")
    merged.directory.mkdir(parents=True, exist_ok=True)
    is_empty = not any(merged.directory.iterdir())
    expect(is_empty, f"{merged.directory} is not empty: give --dist another directory")
    for file in others:
        shutil.copy(file, merged.directory)
    if packages:
        _join_npm(packages, merged.directory, repository)
    merged.write_sums(list(merged.directory.iterdir()))
    say(f"merged {len(parts)} platforms into {merged.directory}")


def missing(release: Release) -> list[str]:
    """Lists what a release lacks, if it is to serve every platform."""
    wanted = [release.file("chart"), release.file("go")]
    wanted += [release.image(machine) for machine in ARCHITECTURES]
    lacking = [file.name for file in wanted if not file.exists()]
    npm = release.file("npm")
    counts = {
        "wheels": len(list(release.directory.glob("*.whl"))),
        "npm modules": run("tar", "-tzf", npm).count(".node\n") if npm.exists() else 0,
    }
    platforms = len(target.TRIPLES)
    return lacking + [
        f"{platforms - count} of {platforms} {what}"
        for what, count in counts.items()
        if count < platforms
    ]


def _join_npm(packages: Sequence[Path], directory: Path, repository: str | None) -> None:
    require_node()
    with scratch_directory() as scratch:
        for package in packages:
            run("tar", "--no-same-owner", "-xzf", package, "-C", scratch)
        root = scratch / "package"
        if repository:
            # npm refuses a trusted publisher unless the package names its repository.
            manifest = json.loads((root / "package.json").read_text())
            manifest["repository"] = {"type": "git", "url": f"git+{repository}.git"}
            write(root / "package.json", json.dumps(manifest, indent=2) + "\n")
        run("npm", "pack", "--ignore-scripts", "--pack-destination", directory, cwd=root)
