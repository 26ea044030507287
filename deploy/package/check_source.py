"""Checks that cargo installs the program, and builds the client, from the git repository.

Both use the checkout's last commit, without optimization. Their build output stays in the cache.
"""

import json
import os
import shutil
from pathlib import Path

import build
import source
from host import CACHE, CHECKOUT, empty_directory, expect, install, run, scratch_directory, write
from release import version_of

MANIFEST = """\
[package]
name = "application"
version = "0.0.0"
edition = "2024"

[dependencies]
coracle-client = {{ git = "{url}", rev = "{commit}" }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}

[profile.dev]
debug = false

[workspace]
"""

MAIN = """\
#[tokio::main]
async fn main() -> Result<(), coracle_client::Error> {
    coracle_client::Client::builder().seeds(["127.0.0.1:1"]).connect_lazy()?;
    Ok(())
}
"""


def program() -> None:
    """Runs `cargo install --git`, with the RocksDB of $ROCKSDB_LIB_DIR or the one we ship."""
    install("g++", *build.TOOLS)
    built = os.environ.get("ROCKSDB_LIB_DIR")
    built = built or run(CHECKOUT / "storage/build-rocksdb", CACHE.parent, live=True).strip()
    env = _environment() | build.rocksdb_variables(built)
    profile = ["--debug", "--config=profile.dev.incremental=false"]
    origin = ["--git", _url(), "--rev", source.git("rev-parse", "HEAD"), "coracle-cli"]
    options = ["--locked", "--features", ",".join(build.FEATURES), *profile]
    with scratch_directory() as root:
        run("cargo", "install", *origin, *options, "--root", root, cwd=root, env=env, live=True)
        found = version_of(root / "bin/coracle")
        expect(found == source.version(CHECKOUT), f"cargo installed version {found}")
        run(root / "bin/coracle", "config", "check", CHECKOUT / "deploy/coracle.toml")


def client() -> None:
    """Builds and runs a new crate that depends on the client, with the newest dependencies."""
    crate = empty_directory(CACHE / "application")
    write(crate / "Cargo.toml", MANIFEST.format(url=_url(), commit=source.git("rev-parse", "HEAD")))
    write(crate / "src/main.rs", MAIN)
    shutil.copy(CHECKOUT / "rust-toolchain.toml", crate)
    run("cargo", "run", cwd=crate, env=_environment(), live=True)
    metadata = json.loads(run("cargo", "metadata", "--format-version", "1", cwd=crate))
    heavy = [item["name"] for item in metadata["packages"] if "rocksdb" in item["name"]]
    expect(not heavy, f"the client depends on {heavy}")


def _url() -> str:
    return Path(source.git("rev-parse", "--path-format=absolute", "--git-common-dir")).as_uri()


def _environment() -> dict[str, str]:
    return {"CARGO_TARGET_DIR": str(CACHE / "target-git")}
