"""Checks that cargo installs the program, and builds the client, from the git repository.

Both use the checkout's last commit, without optimization. Their build output stays in the cache.
"""

import json
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import build
import source
from host import (
    CACHE,
    CHECKOUT,
    Failure,
    empty_directory,
    expect,
    install,
    retry,
    run,
    scratch_directory,
    write,
)
from release import version_of

# Optimizing would take hours, and changes neither the sources nor their options.
UNOPTIMIZED = {
    "CARGO_PROFILE_RELEASE_OPT_LEVEL": "0",
    "CARGO_PROFILE_RELEASE_LTO": "off",
    "CARGO_PROFILE_RELEASE_DEBUG": "false",
}

# The disk has room for the node's reserve, its log and the records.
DISK_SIZE = "384m"
SETTINGS = (
    "--set=storage.disk_reserve_bytes=64MiB",
    "--log=warn,coracle::audit=info",
)
RECORDS = 2000
# Many times what a node needs to start, or to notice its free space.
WAIT_SECONDS = 120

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
    """Runs the manual's `cargo install --git`, for which the binding compiles its own RocksDB."""
    install("g++", *build.TOOLS)
    manual = (CHECKOUT / "docs/install.md").read_text()
    commands = re.findall(r"^cargo install .*", manual, re.MULTILINE)
    expect(len(commands) == 1, f"docs/install.md should print one cargo install, not {commands}")
    chosen = [name for name in os.environ if name.startswith("ROCKSDB_")]
    shell = ["env", *(f"--unset={name}" for name in (*chosen, *build.OVERRIDES)), "sh", "-c"]
    with scratch_directory() as root:
        source.git("clone", "--quiet", "--no-checkout", _url(), root / "clone")
        commit = source.git("rev-parse", "HEAD")
        run("git", "checkout", "--quiet", "-B", "installed", commit, cwd=root / "clone")
        env = _environment() | UNOPTIMIZED | {"CARGO_INSTALL_ROOT": str(root)}
        run(*shell, commands[0], cwd=root / "clone", env=env, live=True)
        found = version_of(root / "bin/coracle")
        expect(found == source.version(CHECKOUT), f"cargo installed version {found}")
        run(root / "bin/coracle", "config", "check", CHECKOUT / "deploy/coracle.toml")
        full_disk(root / "bin/coracle")


def full_disk(coracle: Path) -> None:
    """Fills a node's disk to the last byte. It must go on reading, and recover without a restart."""
    with scratch_directory() as scratch, _node(coracle, scratch) as (address, disk):
        call = partial(run, coracle, "--endpoints", address, env={"HOME": str(scratch)})
        retry(lambda: call("init", "--nodes", "1", "--shards", "1"), WAIT_SECONDS)
        retry(lambda: call("put", "probe", "1"), WAIT_SECONDS)
        records = "".join(f"key/{at:05}\t{os.urandom(512).hex()}\n" for at in range(RECORDS))
        write(scratch / "records.tsv", records)
        call("import", scratch / "records.tsv")
        # This flushes, so that RocksDB calls its listener.
        call("shard", "compact", "1")

        def expect_refusal(*words: str, reason: str) -> None:
            try:
                call(*words)
            except Failure as error:
                expect(reason in str(error), str(error))
            else:
                raise Failure(f"`coracle {' '.join(words)}` has succeeded on a full disk")

        def expect_records() -> None:
            found = call("export", "--prefix", "key/", "--format", "tsv")
            expect(sorted(found.splitlines()) == records.splitlines(), "records have changed")

        with suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(1 << 20)):
                pass
        retry(lambda: expect_refusal("put", "probe", "2", reason="DISK_FULL"), WAIT_SECONDS)
        expect_refusal("shard", "compact", "1", reason="disk")
        expect_records()
        (disk / "filler").unlink()
        retry(lambda: call("put", "probe", "3"), WAIT_SECONDS)
        retry(lambda: call("shard", "compact", "1"), WAIT_SECONDS)
        expect_records()


@contextmanager
def _node(coracle: Path, scratch: Path) -> Iterator[tuple[str, Path]]:
    """Runs a node on a small disk that ends with it. Provides its address and that disk."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        client, peer, http = (f"127.0.0.1:{bound.getsockname()[1]}" for bound in sockets)
    disk = empty_directory(scratch / "disk")
    script = f'mount -t tmpfs -o size={DISK_SIZE} tmpfs "$0" && exec "$@"'
    mounted = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(disk)]
    listen = ["--listen", client, "--peer-listen", peer, "--http-listen", http]
    server = [str(coracle), "server", "--data-dir", str(disk / "data"), *SETTINGS, *listen]
    with subprocess.Popen([*mounted, *server], stdin=subprocess.DEVNULL) as node:
        try:
            yield client, Path(f"/proc/{node.pid}/root{disk}")
        finally:
            node.kill()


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
