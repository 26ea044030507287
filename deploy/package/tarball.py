"""Makes the archive for other systems, which unpacks into /usr/local."""

from pathlib import Path

from host import HERE, run, write
from payload import Payload


def make(payload: Payload, scratch: Path, output: Path) -> None:
    """Writes the tarball."""
    prefix = scratch / output.name.removesuffix(".tar.gz")
    payload.copy_to(prefix)
    for unit in prefix.glob("lib/systemd/system/*"):
        write(unit, unit.read_text().replace("=/usr/bin/coracle ", "=/usr/local/bin/coracle "))
    write(prefix / "share/coracle/needrestart.conf", (HERE / "files/needrestart.conf").read_text())
    options = ["--sort=name", f"--mtime=@{payload.time}", "--owner=0", "--group=0"]
    run("tar", *options, "--numeric-owner", "-czf", output, "-C", scratch, prefix.name)
