"""Makes the wheel of the Python package."""

import shutil
from pathlib import Path

import elf
import modules
import target
import tools
from host import expect, run, write

# Small enough for serverless functions, whose code is limited in size.
BYTES_MAX = 8_000_000


def make(tree: Path, module: Path, licences: Path, scratch: Path, time: int) -> Path:
    """Packs the sources in a tree with a module, and returns the wheel.

    maturin only writes the metadata: `maturin build` would compile the dependencies again.
    """
    project, root, programs = tree / "client/python", scratch / "root", tools.python()
    shutil.copytree(project / "coracle_kv", root / "coracle_kv")
    native = root / "coracle_kv/_native.abi3.so"
    modules.copy_stripped(module, native)
    metadata = ["pep517", "write-dist-info", "--metadata-directory", str(root)]
    run(programs / "maturin", *metadata, "--interpreter", programs / "python", cwd=project)
    [info] = root.glob("*.dist-info")
    shutil.copytree(licences, info / "licenses", dirs_exist_ok=True)

    glibc = elf.needs(native).glibc_version() if target.system() == "glibc" else ""
    head, _, tag = (info / "WHEEL").read_text().partition("Tag: ")
    python, abi, _ = tag.split("-", 2)
    expect(abi == "abi3", f"the wheel would serve only {python}: enable pyo3's feature abi3")
    write(info / "WHEEL", f"{head}Tag: {python}-{abi}-{target.wheel_tag(glibc)}\n")

    run(programs / "wheel", "pack", root, cwd=scratch, env={"SOURCE_DATE_EPOCH": str(time)})
    [wheel] = scratch.glob("*.whl")
    size = wheel.stat().st_size
    expect(size <= BYTES_MAX, f"{wheel.name} has {size} bytes, the limit is {BYTES_MAX}")
    return wheel
