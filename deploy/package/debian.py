"""Fetches Debian 12: single packages for the image, and a minimal system for the checks."""

import getpass
import hashlib
import os
from pathlib import Path

from host import CACHE, empty_directory, install, run, say, write

SUITE = "bookworm"
MIRROR = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def download(names: list[str], directory: Path) -> list[Path]:
    """Downloads the current packages, with security updates, whatever system this machine runs."""
    install("debian-archive-keyring")
    state = CACHE / "apt"
    for name in ("lists/partial", "none"):
        (state / name).mkdir(parents=True, exist_ok=True)
    write(
        state / "sources.list",
        f"deb [signed-by={KEYRING}] {MIRROR} {SUITE} main\n"
        f"deb [signed-by={KEYRING}] {MIRROR}-security {SUITE}-security main\n",
    )
    settings = {
        "Dir::Etc::SourceList": state / "sources.list",
        "Dir::Etc::SourceParts": state / "none",
        "Dir::Etc::PreferencesParts": state / "none",
        "Dir::State::Lists": state / "lists",
        "Dir::State::status": "/dev/null",
        "Dir::Cache": state,
        "Acquire::Languages": "none",
        "APT::Sandbox::User": getpass.getuser(),
    }
    apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
    run(*apt, "update", "--error-on=any")
    run(*apt, "download", *names, cwd=empty_directory(directory))
    return sorted(directory.glob("*.deb"))


def system() -> Path:
    """Returns the root of a system that has only the required packages, systemd and rpm."""
    options = ["--variant=minbase", "--include=systemd,rpm", f"--keyring={KEYRING}", SUITE]
    root = CACHE / "systems" / hashlib.sha256(repr(options).encode()).hexdigest()[:16]
    if not root.exists():
        install("debootstrap", "debian-archive-keyring")
        say(f"installing Debian {SUITE} once, into {root}")
        partial = empty_directory(root.with_suffix(".partial"))
        # In namespaces, so that no mount outlives an interrupted run.
        private = ["unshare", "--mount", "--propagation=private", "--pid", "--kill-child"]
        run(*private, "--mount-proc", "debootstrap", *options, partial, MIRROR)
        # Each machine that boots from this root creates its own identity.
        (partial / "etc/hostname").unlink(missing_ok=True)
        write(partial / "etc/machine-id", "")
        partial.rename(root)
    return root
