"""Runs a cluster of three real nodes, and kills a leader on request."""

import contextlib
import json
import os
import random
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from process import WAIT_MAX, Failure, Process, expect, inherited, wait_for

NODES = 3

# The counter that programs increment. The node that leads its shard is the one to die.
COUNTER = "count"

# Small budgets: all nodes share this machine.
SETTINGS = (
    "storage.memory_budget=128MiB",
    "storage.log_segment_bytes=16MiB",
    "storage.log_bytes_target=128MiB",
    "storage.disk_reserve_bytes=64MiB",
    "limits.request_bytes_in_flight=64MiB",
    "observability.log_filter=warn",
)

# Below the ports that the kernel gives to outgoing connections.
QUIET_PORTS = range(10_000, 32_000)


def free_addresses(count: int) -> list[str]:
    """Returns unused addresses on a random loopback IP, which keeps concurrent runs apart."""
    host = "127." + ".".join(str(random.randint(1, 254)) for _ in range(3))
    found: list[str] = []
    for port in random.sample(QUIET_PORTS, len(QUIET_PORTS)):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((host, port))
            found.append(f"{host}:{port}")
        if len(found) == count:
            return found
    raise Failure(f"{host} has fewer than {count} free ports")


class Cluster:
    """The nodes, seen through the command line, which shares no language binding with programs."""

    def __init__(self, program: Path, nodes: dict[str, Process]) -> None:
        self._program = program
        self._running = nodes
        self.seeds = ",".join(nodes)

    def initialize(self) -> None:
        """Forms the cluster, and waits until every shard has a leader and all its voters."""
        for address, node in self._running.items():
            wait_until_listening(node, address)
        self._run("init", "--nodes", str(NODES), "--shards", "4", "--timeout", f"{WAIT_MAX // 2}s")

        def is_ready() -> bool:
            shards = self._json("shard", "ls")["items"]
            return all(shard["leader"] and shard["live"] == NODES for shard in shards)

        wait_for("a leader of every shard", is_ready)

    def lose_leader(self) -> None:
        """Sends SIGKILL to the node that leads the shard of `COUNTER`."""
        expect(len(self._running) == NODES, "a second lost node would end the quorum")
        addresses = {node["id"]: node["address"] for node in self._json("node", "ls")["items"]}
        leader = wait_for("a leader", lambda: self._json("shard", "of", COUNTER)["leader"])
        self._running.pop(addresses[leader]).kill()

    def expect_one_lost(self) -> None:
        """Fails unless one node was killed and the others still run."""
        expect(len(self._running) == NODES - 1, "the program ended before a node was lost")
        for node in self._running.values():
            node.expect_running()

    def expect_counter(self, key: str, expected: int) -> None:
        """Fails unless a counter has exactly this value."""
        found = int(self._run("get", key))
        expect(found == expected, f"`{key}` is {found} after {expected} increments")

    def _json(self, *words: str) -> Any:
        return json.loads(self._run(*words, "-o", "json"))

    def _run(self, *words: str) -> str:
        command = [str(self._program), "--endpoints", ",".join(self._running), *words]
        result = subprocess.run(
            command, env=inherited(), capture_output=True, text=True, timeout=WAIT_MAX, check=False
        )
        expect(result.returncode == 0, f"coracle {' '.join(words)} failed: {result.stderr}")
        return result.stdout


@contextlib.contextmanager
def start(program: Path, directory: Path) -> Iterator[Cluster]:
    """Runs a new cluster, with its data and logs in the directory."""
    addresses = free_addresses(3 * NODES)
    clients, peers, pages = addresses[0::3], addresses[1::3], addresses[2::3]
    with contextlib.ExitStack() as stack:
        nodes = {}
        for at in range(NODES):
            command = [
                str(program),
                "server",
                f"--data-dir={directory}/node{at + 1}",
                f"--listen={clients[at]}",
                f"--peer-listen={peers[at]}",
                f"--http-listen={pages[at]}",
                f"--join={','.join(peers)}",
                f"--zone=z{at}",
                f"--exit-with-parent={os.getpid()}",
                *(f"--set={setting}" for setting in SETTINGS),
            ]
            log = directory / f"node{at + 1}.log"
            nodes[clients[at]] = stack.enter_context(Process(command, log))
        cluster = Cluster(program, nodes)
        cluster.initialize()
        yield cluster


def wait_until_listening(process: Process, address: str) -> None:
    """Waits until a process accepts connections."""
    host, port = address.split(":")

    def accepts() -> bool:
        process.expect_running()
        # uvicorn keeps running, and replaces for ever a worker that cannot start.
        if b"Traceback" in process.log.read_bytes():
            raise process.failure("failed to start")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    wait_for(f"{process.log.stem} to listen on {address}", accepts)
