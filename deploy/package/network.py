"""A private network for test machines, without a route to anywhere else."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

from host import expect, install, retry, run


def address(number: int) -> str:
    """Returns the address of the machine with a number from 1 to 253."""
    return f"10.77.0.{number}"


class Network:
    """A bridge in a network namespace of its own."""

    def __init__(self, pid: int) -> None:
        self.enter = _enter(pid)
        self._links = count()
        run(*self.enter, "ip", "link", "add", "name", "switch", "type", "bridge")
        _configure(pid, "switch", address(254))

    def connect(self, pid: int, number: int) -> None:
        """Gives the network namespace of a process an interface on the bridge."""
        link = f"port{next(self._links)}"
        # A replaced machine keeps its hardware address, which its peers have cached.
        peer = ["name", "eth0", "address", f"02:00:00:00:00:{number:02x}", "netns", str(pid)]
        run(*self.enter, "ip", "link", "add", link, "type", "veth", "peer", *peer)
        run(*self.enter, "ip", "link", "set", link, "master", "switch", "up")
        _configure(pid, "eth0", address(number))


@contextmanager
def create() -> Iterator[Network]:
    """Provides a network. It ends with its last process."""
    install("iproute2")
    with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        retry(lambda: expect(_is_separate(holder.pid), "cannot create a network namespace"), 10)
        yield Network(holder.pid)


def _is_separate(pid: int) -> bool:
    namespace = f"/proc/{pid}/ns/net"
    return os.path.exists(namespace) and not os.path.samefile(namespace, "/proc/self/ns/net")


def _enter(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", "--net"]


def _configure(pid: int, interface: str, ip: str) -> None:
    run(*_enter(pid), "ip", "address", "add", f"{ip}/24", "dev", interface)
    for name in ("lo", interface):
        run(*_enter(pid), "ip", "link", "set", "dev", name, "up")
