"""Compiles the native modules of the wheel and the npm package."""

import os
import shutil
from pathlib import Path

import build
import elf
import source
import target
import toolchain
from host import CACHE, MACHINE, empty_directory, expect, require, run, say, write

CRATES = {"wheel": "coracle-python", "npm": "coracle-node"}
DIRECTORY = CACHE / "modules"


def file(directory: Path, kind: str) -> Path:
    """Returns the path of a format's module, under the name that cargo gives it."""
    suffix = "dylib" if target.system() == "macos" else "so"
    return directory / f"lib{CRATES[kind].replace('-', '_')}.{suffix}"


def checkout() -> None:
    """Builds both modules at once, so that they share the build of their dependencies."""
    say(f"building the modules for Python and Node.js ({source.revision()})")
    for name in build.OVERRIDES:
        os.environ.pop(name, None)
    env = _environment() | {"CARGO_TARGET_DIR": str(CACHE / "target")}
    crates = [f"--package={crate}" for crate in CRATES.values()]
    cargo = ["cargo", "build", "--release", "--locked", "--keep-going", *crates]
    run(*cargo, cwd=source.of_checkout(), env=env, live=True)
    empty_directory(DIRECTORY)
    for kind in CRATES:
        built = file(CACHE / "target/release", kind)
        found = obstacles(built)
        expect(not found, f"{built} is not portable: it {', '.join(found)}")
        shutil.copy(built, DIRECTORY)
    say(f"built {DIRECTORY}")


def obstacles(module: Path) -> list[str]:
    """Lists what keeps a module from loading on every supported system."""
    if target.system() == "macos":
        # The first two lines name the module itself.
        libraries = [line.split()[0] for line in run("otool", "-L", module).splitlines()[2:]]
        return [f"needs {it}" for it in libraries if not it.startswith(("/usr/lib/", "/System/"))]
    require(readelf="binutils")
    musl = f"needs libc.musl-{MACHINE}.so.1"
    return [obstacle for obstacle in elf.needs(module).obstacles() if obstacle != musl]


def copy_stripped(module: Path, copy: Path) -> None:
    """Copies a module without its debug information and local symbols."""
    require(strip="binutils")
    copy.parent.mkdir(parents=True, exist_ok=True)
    options = ["-S", "-x"] if target.system() == "macos" else ["--strip-unneeded"]
    run("strip", *options, "-o", copy, module)
    copy.chmod(0o755)


def _environment() -> dict[str, str]:
    """Returns the variables that choose the compiler: the pinned one, or the system's."""
    if target.system() == "glibc":
        return toolchain.environment()
    if target.system() == "macos":
        # The interpreter that loads the module provides Python's symbols.
        flags = ["-Clink-arg=-undefined", "-Clink-arg=dynamic_lookup"]
        variables = {"MACOSX_DEPLOYMENT_TARGET": target.OLDEST_MACOS}
    else:
        # A shared library cannot contain musl, and Alpine's images for Python lack libgcc_s.
        write(CACHE / "static/libgcc_s.so", toolchain.STATIC_SUBSTITUTES["libgcc_s.so"])
        flags, variables = ["-Ctarget-feature=-crt-static", f"-L{CACHE}/static"], {}
    return variables | {"CARGO_ENCODED_RUSTFLAGS": "\x1f".join(flags)}
