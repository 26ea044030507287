"""Makes the npm package, with the module of this platform."""

import shutil
from pathlib import Path

import modules
import target
import tools
from host import run


def make(tree: Path, module: Path, licences: Path, scratch: Path, _time: int) -> Path:
    """Packs the sources in a tree with a module, and returns the tarball. npm dates the files."""
    root = scratch / "root"
    shutil.copytree(tree / "client/node", root)
    tools.npm_ci(root)
    run("npm", "run", "types", cwd=root)
    modules.copy_stripped(module, root / target.node_file())
    shutil.copytree(licences, root, dirs_exist_ok=True)
    run("npm", "pack", "--ignore-scripts", "--pack-destination", scratch, cwd=root)
    [tarball] = scratch.glob("*.tgz")
    return tarball
