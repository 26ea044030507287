"""Collects the licence texts of the code that is compiled into the program."""

import json
import re
from pathlib import Path

from build import FEATURES
from host import run

_NAME = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-._].*)?", re.IGNORECASE)

# Deep enough for the C and C++ libraries inside crates.
_PATTERNS = ("*", "*/*", "*/*/*")


def collect(tree: Path) -> str:
    """Returns each distinct text once, below the names of the files that have it."""
    features = ["--locked", "--features", ",".join(f"coracle-cli/{name}" for name in FEATURES)]
    edges = ["-p", "coracle-cli", "--edges", "normal,no-proc-macro", "--prefix", "none"]
    lines = run("cargo", "tree", *features, *edges, cwd=tree).splitlines()
    linked = {tuple(line.split()[:2]) for line in lines}
    metadata = json.loads(run("cargo", "metadata", "--format-version", "1", *features, cwd=tree))
    texts: dict[str, list[str]] = {}
    for package in metadata["packages"]:
        if not package["source"] or (package["name"], f"v{package['version']}") not in linked:
            continue
        crate = Path(package["manifest_path"]).parent
        for file in sorted(file for pattern in _PATTERNS for file in crate.glob(pattern)):
            if _NAME.fullmatch(file.name) and file.is_file() and file.suffix != ".rs":
                text = file.read_text(errors="replace").strip()
                texts.setdefault(text, []).append(str(file.relative_to(crate.parent)))
    parts = ("\n".join(["=" * 80, *names, "", text, ""]) for text, names in texts.items())
    header = "The licence files of the packages that THIRD-PARTY-LICENSES.md lists.\n"
    return "\n".join([header, *parts])
