"""The C and C++ compiler of release builds, which links against glibc 2.28 and nothing else."""

import hashlib
import shlex
import tempfile
import zipfile
from pathlib import Path

from host import CACHE, HERE, MACHINE, empty_directory, expect, install, run, say, sha256, write

CHANNEL = "https://conda.anaconda.org/conda-forge"
TRIPLE = f"{MACHINE}-conda-linux-gnu"

# rustc and the RocksDB binding ask for these shared libraries by name. Linker scripts under the
# same names, first in the search path, substitute the static ones.
STATIC_SUBSTITUTES = {
    "libstdc++.so": "INPUT(-l:libstdc++.a)\n",
    "libgcc_s.so": "GROUP(-l:libgcc_eh.a -l:libgcc.a)\n",
}


def directory() -> Path:
    """Returns the toolchain's directory. Downloads it on first use."""
    lines = (HERE / "toolchain.lock").read_text().splitlines()
    pins = [line.split()[1:] for line in lines if line.startswith(f"{MACHINE} ")]
    expect(pins, f"toolchain.lock has no compiler for {MACHINE}")
    key = hashlib.sha256(repr((pins, STATIC_SUBSTITUTES)).encode()).hexdigest()[:16]
    prefix = CACHE / "toolchain" / key
    if (prefix / "complete").exists():
        return prefix
    install("ca-certificates", "curl", "zstd")
    say(f"downloading GCC from conda-forge (140 MB) into {prefix}")
    empty_directory(prefix)
    for checksum, path in pins:
        _unpack(f"{CHANNEL}/{path}", checksum, prefix)
    # These specs add the directory of conda's libraries to every program's search path.
    for specs in prefix.glob(f"lib/gcc/{TRIPLE}/*/specs"):
        specs.unlink()
    for name, script in STATIC_SUBSTITUTES.items():
        write(prefix / "static" / name, script)
    link = [f"{prefix}/bin/{TRIPLE}-gcc", f"-L{prefix}/static", "-Wl,--build-id"]
    write(prefix / "bin/static-gcc", f'#!/bin/sh\nexec {shlex.join(link)} "$@"\n', 0o755)
    write(prefix / "complete", "")
    return prefix


def sysroot() -> Path:
    """Returns the directory that holds glibc 2.28."""
    return directory() / TRIPLE / "sysroot"


def environment() -> dict[str, str]:
    """Returns the variables that make cargo and build scripts use the toolchain."""
    tools = directory() / "bin"
    variables = {
        "CC": f"{tools}/{TRIPLE}-gcc",
        "CXX": f"{tools}/{TRIPLE}-g++",
        "AR": f"{tools}/{TRIPLE}-ar",
        f"CARGO_TARGET_{MACHINE.upper()}_UNKNOWN_LINUX_GNU_LINKER": f"{tools}/static-gcc",
    }
    if MACHINE == "aarch64":
        # jemalloc aborts if the kernel's pages are larger than those that it was built for. Arm
        # kernels use 4, 16 or 64 KiB.
        variables["JEMALLOC_SYS_WITH_LG_PAGE"] = "16"
    return variables


def _unpack(url: str, checksum: str, prefix: Path) -> None:
    with tempfile.TemporaryDirectory(dir=prefix.parent) as scratch:
        archive = Path(scratch, "package.conda")
        run("curl", "-fsSL", "--retry", "3", "--max-time", "600", "-o", archive, url)
        found = sha256(archive)
        expect(found == checksum, f"{url} has SHA-256 {found}, but toolchain.lock says {checksum}")
        with zipfile.ZipFile(archive) as package:
            [files] = [name for name in package.namelist() if name.startswith("pkg-")]
            unpacked = package.extract(files, scratch)
        run("tar", "--zstd", "--no-same-owner", "-xf", unpacked, "-C", prefix)
