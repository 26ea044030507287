"""Compiles the program that all packages contain, and the fault harness."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import arrange
import elf
import source
import toolchain
from host import CACHE, Failure, expect, install, run, say, scratch_directory

FEATURES = ("cloud", "jemalloc", "otlp")
PROGRAM = CACHE / "programs" / "checkout"
# The program as it was linked, and the profile by which it was arranged.
PLAIN = PROGRAM.with_name("checkout-plain")
PROFILE = PROGRAM.with_name("checkout.fdata")
BENCH = CACHE / "target/release/coracle-bench"
# The harness lies beside the program, here and in a package.
HARNESS = "coracle-jepsen"

# Measured on x86-64, with RocksDB.
COST = "75 minutes of processor time"

# libclang: bindgen reads RocksDB's header. make: jemalloc. binutils: ar and readelf.
TOOLS = ("libclang-dev", "make", "binutils")

# These would replace the flags of .cargo/config.toml, or bring in the machine's own libraries.
OVERRIDES = (
    *("RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_BUILD_TARGET"),
    *("CFLAGS", "CXXFLAGS", "LDFLAGS", "LIBRARY_PATH", "CORACLE_ROCKSDB_SOURCE"),
)


def checkout() -> None:
    """Builds the checkout as it is now, as PLAIN."""
    revision = source.revision()
    _compile(source.of_checkout(), revision, PLAIN, arrange.LINK_FLAG)
    # Otherwise `pack` could take the program of an earlier build.
    PROGRAM.unlink(missing_ok=True)


def install_bolt() -> None:
    """Installs what `arranged` needs, so that no release is slower by oversight."""
    try:
        install(*arrange.PACKAGES.split())
    except Failure as error:
        raise Failure(f"{error}\nAdd --plain to go on without BOLT.") from error


def arranged(profile: Path | None, load_generator: Callable[[], Path]) -> None:
    """Makes PROGRAM from PLAIN. Trains it first, unless a profile is given."""
    try:
        if not profile:
            arrange.train(PLAIN, load_generator(), PROFILE)
        with scratch_directory() as scratch:
            arrange.rearrange(PLAIN, profile or PROFILE, scratch / "coracle")
            _keep(scratch / "coracle", PROGRAM)
    except Failure as error:
        advice = "Try again with `./x package arrange`, or add --plain to go on without BOLT."
        raise Failure(f"{error}\nThe program was not arranged. {advice}") from error


def unarranged(reason: str) -> None:
    """Makes PROGRAM from PLAIN, without the relocations that only BOLT needs."""
    say(f"warning: the program is not arranged by a profile, and is slower: {reason}")
    with scratch_directory() as scratch:
        run("objcopy", "--remove-relocations=*", PLAIN, scratch / "coracle")
        _keep(scratch / "coracle", PROGRAM)


def harness() -> None:
    """Builds the fault harness on its own, so that its features do not reach the program.

    It needs neither link-time optimization nor line tables. Without them, cargo compiles all
    dependencies again, but tokio's `test-util` makes it compile the large ones again anyway.
    """
    say(f"building {HARNESS}")
    quick = ['--config=profile.release.lto="off"', "--config=profile.release.debug=false"]
    targets = ["-p", HARNESS, "--bin", HARNESS, *quick]
    built = _cargo_build(source.of_checkout(), source.revision(), *targets)
    _keep(built / HARNESS, PROGRAM.with_name(HARNESS))


def commit(name: str) -> Path:
    """Builds an earlier release, once."""
    program = PROGRAM.with_name(name)
    if not program.exists():
        _compile(source.of_commit(name), name, program)
    return program


def bench() -> Path:
    """Builds the load generator."""
    say("building coracle-bench")
    targets = ["-p", "coracle-benches", "--bin", "coracle-bench"]
    _cargo_build(source.of_checkout(), source.revision(), *targets)
    return BENCH


def _rocksdb_variables(directory: str) -> dict[str, str]:
    """Returns the variables that make the binding use a built RocksDB."""
    return {
        "ROCKSDB_LIB_DIR": directory,
        "ROCKSDB_INCLUDE_DIR": f"{directory}/include",
        "ROCKSDB_STATIC": "1",
    }


def _compile(tree: Path, revision: str, program: Path, *flags: str) -> None:
    say(f"building {source.version(tree)} ({revision}); the first time takes {COST}")
    # `cargo rustc` passes its flags only to the last crate, so other builds share the rest.
    built = _cargo_build(tree, revision, "--bin", "coracle", "--", *flags, verb="rustc")
    _keep(built / "coracle", program)


def _keep(built: Path, program: Path) -> None:
    obstacles = elf.needs(built).obstacles()
    expect(not obstacles, f"{built} is not portable: it {', '.join(obstacles)}")
    program.parent.mkdir(exist_ok=True)
    Path(shutil.copy(built, program.with_suffix(".partial"))).replace(program)
    say(f"built {program}")


def _cargo_build(tree: Path, revision: str, *targets: str, verb: str = "build") -> Path:
    """Builds coracle-cli, or other targets with its features. Returns the output directory."""
    install(*TOOLS)
    for name in OVERRIDES:
        os.environ.pop(name, None)
    env = toolchain.environment()
    run("cargo", "fetch", "--locked", "--quiet", cwd=tree, live=True)
    script = tree / "storage/build-rocksdb"
    env |= _rocksdb_variables(run("bash", script, CACHE, env=env, live=True).strip())
    env |= {"CARGO_TARGET_DIR": str(CACHE / "target"), "CORACLE_GIT": revision}
    features = ",".join(f"coracle-cli/{name}" for name in FEATURES)
    cargo = ["cargo", verb, "--release", "--locked", "--keep-going", "-p", "coracle-cli"]
    run(*cargo, "--features", features, *targets, cwd=tree, env=env, live=True)
    return CACHE / "target/release"
