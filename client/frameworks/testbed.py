"""Starts the programs in `programs` against a cluster, and lets them ask for the loss of a node."""

import contextlib
import os
import socketserver
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import cluster
import environment
from cluster import Cluster
from process import Command, Process


@dataclass
class Testbed:
    """A cluster, and a directory for one check.

    Programs find the cluster in `$SEEDS`. One that connects to `$LOSE_LEADER` has a leader killed,
    and reads `lost` afterwards. So the loss happens at a known point of its work.
    """

    cluster: Cluster
    directory: Path
    lose_leader_address: str

    def python(self, name: str, *words: str | Path, **variables: str) -> Process:
        """Starts Python with the frameworks. `name` names its log."""
        path = os.pathsep.join(
            map(str, [environment.PYTHON_PACKAGE, environment.HERE / "programs"])
        )
        command = [environment.python(), "-B", *words]
        return self._start(name, command, self.directory, {"PYTHONPATH": path, **variables})

    def node(self, name: str, *words: str | Path, **variables: str) -> Process:
        """Starts Node in a new project with the frameworks. `name` names its log."""
        project = environment.node_project(self.directory)
        return self._start(name, ["node", *words], project, variables)

    def _start(self, name: str, command: Command, cwd: Path, variables: dict[str, str]) -> Process:
        addresses = {"SEEDS": self.cluster.seeds, "LOSE_LEADER": self.lose_leader_address}
        return Process(command, self.directory / f"{name}.log", addresses | variables, cwd)


@contextlib.contextmanager
def start(program: Path, directory: Path) -> Iterator[Testbed]:
    """Runs a new cluster. At the end, expects that it has lost exactly one node."""
    with cluster.start(program, directory) as nodes:

        class LoseLeader(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                nodes.lose_leader()
                self.request.sendall(b"lost")

        with socketserver.TCPServer(("127.0.0.1", 0), LoseLeader) as server:
            thread = threading.Thread(target=server.serve_forever, args=(0.05,))
            thread.start()
            try:
                yield Testbed(nodes, directory, f"127.0.0.1:{server.server_address[1]}")
            finally:
                server.shutdown()
                thread.join()
        nodes.expect_one_lost()
