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
        files = {path: path for path in re.findall(r"(/\S+) \(0x", run("ldd", program))}
        files[f"/usr/local/bin/{config['Entrypoint'][0]}"] = str(program)
        for target, source in files.items():
            copy = root / target.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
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
