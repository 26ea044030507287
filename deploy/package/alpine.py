"""Builds, packs and checks the wheel and the npm package for musl, in a container of Alpine."""

import shutil
from pathlib import Path

import check_clients
from host import CHECKOUT, Failure, run, say, scratch_directory

# Alpine's own Node.js depends on its release. rustup installs the version of rust-toolchain.toml.
IMAGE = "node:26-alpine"
SCRIPT = """\
apk add build-base git python3 rustup
rustup-init -y --no-modify-path --profile minimal --default-toolchain none
export PATH="$HOME/.cargo/bin:$PATH"
rustup toolchain install
python3 -B deploy/package --only wheel,npm --dist /dist --endpoint "$1" >&2
"""


def make(program: Path, dist: Path) -> None:
    """Writes the packages to `dist`. The program needs glibc, so its node runs outside."""
    engine = shutil.which("docker") or shutil.which("podman")
    if not engine:
        raise Failure("`alpine` runs a container: install Docker or Podman")
    dist.mkdir(parents=True, exist_ok=True)
    options = ["--rm", "--network=host", "--workdir=/checkout"]
    options += [f"--volume={CHECKOUT}:/checkout:ro", f"--volume={dist}:/dist"]
    say(f"building the clients in {IMAGE}")
    with scratch_directory() as scratch, check_clients.node(program, scratch) as endpoint:
        run(engine, "run", *options, IMAGE, "sh", "-ec", SCRIPT, "sh", endpoint, live=True)
