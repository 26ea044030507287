"""Makes an image of one of this machine's programs, with only the libraries that it loads."""

import json
import re
import shutil
import tarfile
from pathlib import Path
from typing import Any

from host import architecture, run, scratch_directory, sha256, write


def make(name: str, program: Path, config: dict[str, Any], output: Path) -> None:
    """Writes the image as `docker save` does. The program becomes that of the entry point."""
    with scratch_directory() as scratch:
        root, layer = scratch / "root", scratch / "layer.tar"
        _copy(program, root / "usr/local/bin" / config["Entrypoint"][0])
        for library in map(Path, re.findall(r"(/\S+) \(0x", run("ldd", program))):
            copy = _copy(library, root / library.relative_to("/"))
            # ldd lists a library under only one of the names by which it is loaded.
            for alias in library.parent.glob("*.so.*"):
                if alias != library and alias.resolve() == library.resolve():
                    copy.with_name(alias.name).symlink_to(library.name)
        with tarfile.open(layer, "w") as archive:
            archive.add(root, ".")
        image = {"architecture": architecture(), "os": "linux", "config": config}
        image["rootfs"] = {"type": "layers", "diff_ids": [f"sha256:{sha256(layer)}"]}
        write(scratch / "config.json", json.dumps(image))
        manifest = {"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}
        write(scratch / "manifest.json", json.dumps([manifest]))
        with tarfile.open(output, "w") as archive:
            for part in ("manifest.json", "config.json", layer.name):
                archive.add(scratch / part, part)


def _copy(source: Path, target: Path) -> Path:
    target.parent.mkdir(parents=True, exist_ok=True)
    return Path(shutil.copy(source, target))
