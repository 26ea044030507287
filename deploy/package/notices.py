"""Collects the licence texts of the code that is compiled into the program and the modules."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import target
from build import FEATURES, HARNESS
from host import run

_NAME = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-._].*)?", re.IGNORECASE)

# Deep enough for the C and C++ libraries inside crates.
_PATTERNS = ("*", "*/*", "*/*/*")


def of_program(tree: Path) -> str:
    """Returns the texts for `coracle` and the fault harness."""
    header = "The licence files of the packages that THIRD-PARTY-LICENSES.md lists.\n"
    features = ["--features", ",".join(f"coracle-cli/{name}" for name in FEATURES)]
    crates = _collect(tree, header, ["-p", "coracle-cli", "-p", HARNESS], ["--locked", *features])
    page = sorted(tree.glob("cli/console/web/vendor/*/LICENSE"))
    parts = ("\n".join(["=" * 80, f"{it.parent.name}/LICENSE", "", it.read_text()]) for it in page)
    return "\n".join([crates, *parts])


def of_module(tree: Path, crate: str) -> str:
    """Returns the texts for a module on all platforms, because one npm package serves them all."""
    header = "The licence files of the Rust packages that the native module contains.\n"
    platforms = [f"--target={triple}" for triple in target.TRIPLES]
    return _collect(tree, header, ["-p", crate, *platforms], ["--locked"])


def _collect(tree: Path, header: str, selection: Sequence[str], features: Sequence[str]) -> str:
    """Returns each distinct text once, below the names of the files that have it."""
    edges = [*selection, "--edges", "normal,no-proc-macro", "--prefix", "none"]
    lines = run("cargo", "tree", *features, *edges, cwd=tree).splitlines()
    linked = {tuple(line.split()[:2]) for line in lines}
    metadata = json.loads(run("cargo", "metadata", "--format-version", "1", *features, cwd=tree))
    texts: dict[str, list[str]] = {}
    for package in metadata["packages"]:
        if not package["source"] or (package["name"], f"v{package['version']}") not in linked:
            continue
        crate = Path(package["manifest_path"]).parent
        files = sorted(file for pattern in _PATTERNS for file in crate.glob(pattern))
        files = [it for it in files if _NAME.fullmatch(it.name) and it.is_file()]
        files = [it for it in files if it.suffix != ".rs"]
        for file in files:
            text = file.read_text(errors="replace").strip()
            texts.setdefault(text, []).append(str(file.relative_to(crate.parent)))
        if not files:
            texts.setdefault(_without_file(package), []).append(crate.name)
    parts = ("\n".join(["=" * 80, *names, "", text, ""]) for text, names in texts.items())
    return "\n".join([header, *parts])


def _without_file(package: dict[str, Any]) -> str:
    """Returns the notice for a package that is published without its licence file."""
    lines = [f"Licence: {package['license']}", *(f"Author: {it}" for it in package["authors"])]
    return "\n".join([*lines, f"Source and licence text: {package['repository']}"])
