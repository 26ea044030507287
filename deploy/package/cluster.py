"""Uses a cluster of test machines through the command line that is installed on them."""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from host import expect, retry, run
from machine import Machine
from network import Network, address

NUMBERS = (1, 2, 3)
ENDPOINTS = ",".join(f"{address(number)}:7400" for number in NUMBERS)
SEEDS = [f"{address(number)}:7500" for number in NUMBERS]
DATA = "/var/lib/coracle"

# Enough to reach most shards.
KEYS_PER_ROUND = 16


@dataclass
class Cluster:
    """Three nodes, and what has been written to them."""

    network: Network
    machines: Sequence[Machine]
    credentials: str | None = None
    written: dict[str, str] = field(default_factory=dict)

    def command(self, *words: str) -> list[str]:
        """Returns a command line of `coracle` that connects to the cluster."""
        credentials = ["--credentials", self.credentials] if self.credentials else []
        return ["coracle", "--endpoints", ENDPOINTS, *credentials, *words]

    def coracle(self, *words: str) -> str:
        """Runs `coracle` on the first machine."""
        return self.machines[0].run(*self.command(*words))

    def initialize(self) -> None:
        """Forms the cluster, and writes to it."""
        for machine in self.machines:
            self.wait_for_probe(machine, "livez")
        self.coracle("init", "--nodes", str(len(self.machines)), "--shards", "3")
        retry(lambda: self.coracle("status"), 60)
        self.write()

    def write(self) -> None:
        """Writes new keys."""
        for _ in range(KEYS_PER_ROUND):
            key, value = f"check/{len(self.written)}", str(time.time_ns())
            self.coracle("put", key, value)
            self.written[key] = value

    def read_back(self) -> None:
        """Expects every acknowledged write."""
        lines = self.coracle("export", "--prefix", "check/", "--format", "tsv").splitlines()
        found = dict(line.split("\t") for line in lines)
        lost = [key for key, value in self.written.items() if found.get(key) != value]
        expect(not lost, f"{len(lost)} acknowledged writes are lost, such as {lost[:3]}")

    def wait_for_probe(self, machine: Machine, probe: str) -> None:
        """Waits until a node passes `livez` or `readyz`."""
        retry(lambda: self._get(machine, probe), 60)

    def wait_until_healthy(self, machine: Machine) -> None:
        """Waits on a machine as the manual says to between two restarts."""
        machine.run(*self.command("doctor", "--wait", "2m"))

    def format_versions(self) -> tuple[int, int]:
        """Returns the active version, and the newest one that the release knows."""
        status = json.loads(self.coracle("upgrade", "status", "-o", "json"))
        return status["activeVersion"], status["newestVersion"]

    def finalize_upgrade(self, active_before: int) -> None:
        """Finalizes an upgrade as the manual says, and writes afterwards."""
        _, newest = self.format_versions()
        outcome = "upgrade finalized" if active_before < newest else "nothing to finalize"
        wanted = f"{outcome}: version {newest} is active"
        output = self.coracle("upgrade", "finalize", "--yes")
        expect(wanted in output, f"finalizing should print `{wanted}`, but printed: {output}")
        self.write()

    def expect_version(self, version: str) -> None:
        """Expects that every node runs a version."""
        for machine in self.machines:
            lines = self._get(machine, "metrics").splitlines()
            found = [line for line in lines if line.startswith("coracle_build_info")]
            runs = any(f'version="{version}"' in line for line in found)
            expect(runs, f"{machine.name} should run {version}, but reports {found}")

    def _get(self, machine: Machine, page: str) -> str:
        curl = ["curl", "-fsS", "--noproxy", "*", "--max-time", "10"]
        return run(*self.network.enter, *curl, f"http://{machine.address}:7600/{page}")
