"""The first process of a test machine: mounts its file systems and becomes its init.

It runs in new namespaces, so none of the mounts is visible outside. Its argument is a JSON object
from `machine.py`.
"""

import ctypes
import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

from host import expect, run

DEVICES = ("null", "zero", "full", "random", "urandom", "tty")

# From linux/mount.h, linux/prctl.h and linux/capability.h.
MNT_DETACH = 2
PR_CAPBSET_DROP = 24
HOST_CAPABILITIES = {"SYS_MODULE": 16, "SYS_RAWIO": 17, "SYS_BOOT": 22, "SYS_TIME": 25}


def _mount(source: str | Path, target: Path, *options: str) -> None:
    if not target.exists():
        target.mkdir(parents=True)
    run("mount", "--no-mtab", *options, source, target)


def _mount_all(spec: dict[str, Any]) -> Path:
    directory = Path(spec["directory"])
    root, upper, work = directory / "root", directory / "upper", directory / "work"
    upper.mkdir()
    work.mkdir()
    layers = f"lowerdir={spec['base']},upperdir={upper},workdir={work}"
    _mount("overlay", root, "-t", "overlay", "-o", layers)
    _mount("proc", root / "proc", "-t", "proc")
    # Read-only, so that systemd leaves the kernel's settings and devices alone.
    _mount(root / "proc/sys", root / "proc/sys", "-o", "bind,ro")
    _mount("sysfs", root / "sys", "-t", "sysfs", "-o", "ro")
    _mount("tmpfs", root / "dev", "-t", "tmpfs", "-o", "mode=755")
    for name in DEVICES:
        (root / "dev" / name).touch()
        _mount(f"/dev/{name}", root / "dev" / name, "--bind")
    _mount("devpts", root / "dev/pts", "-t", "devpts", "-o", "newinstance,ptmxmode=0666")
    (root / "dev/ptmx").symlink_to("pts/ptmx")
    if spec["cgroups"]:
        _mount("cgroup2", root / "sys/fs/cgroup", "-t", "cgroup2")
    for target, source in spec["volumes"].items():
        _mount(source, root / target.lstrip("/"), "--bind")
    return root


def _main() -> None:
    spec = json.loads(sys.argv[1])
    expect(os.getpid() == 1, "boot.py runs only in the namespaces that machine.py creates")
    libc = ctypes.CDLL(None)
    socket.sethostname(spec["name"])
    os.chdir(_mount_all(spec))
    # The network is connected meanwhile.
    expect(sys.stdin.readline(), "the check has ended")
    run("pivot_root", ".", ".")
    expect(libc.umount2(b".", MNT_DETACH) == 0, "cannot detach the host's file systems")
    os.chdir("/")
    for name, number in HOST_CAPABILITIES.items():
        expect(libc.prctl(PR_CAPBSET_DROP, number, 0, 0, 0) == 0, f"cannot drop CAP_{name}")
    os.setgroups([])
    os.setgid(spec["group"])
    os.setuid(spec["user"])
    os.execve(spec["program"], spec["command"], spec["env"])


if __name__ == "__main__":
    _main()
