"""Runs the StatefulSet's pods as plain processes, as they come and go. Needs no root.

Each gets the arguments and variables of its Pod object. A loopback address of its own replaces its
DNS name and the wildcard address, and a directory replaces its claim's volume.
"""

import os
import re
import subprocess
from pathlib import Path

from api_server import NAMESPACE, TIMEOUT, ApiServer, Object
from host import Failure, expect, run


class LoopbackPods:
    """Does what the kubelets would, whenever `follow` is called."""

    def __init__(self, api: ApiServer, program: Path) -> None:
        self._api, self._program = api, program
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.ready: frozenset[int] = frozenset()
        # The process id keeps concurrent checks apart.
        self._network = f"127.{100 + os.getpid() // 256 % 100}.{os.getpid() % 256}"

    def follow(self) -> list[int]:
        """Starts new pods, reports ready ones, and stops removed ones, whose slots it returns."""
        pods = {int(name.rpartition("-")[2]): pod for name, pod in self._api.pods().items()}
        removed = sorted(self._processes.keys() - pods.keys())
        self.ready -= set(removed)
        for slot in removed:
            self._processes[slot].terminate()
        for slot in removed:
            code = self._processes[slot].wait(TIMEOUT)
            expect(code == 0, f"the removed coracle-{slot} exited with {code}")
            del self._processes[slot]
        for slot, pod in pods.items():
            if slot not in self._processes:
                self._start(slot, pod)
            if (ended := self._processes[slot].poll()) is not None:
                # Not a Failure, which callers would retry.
                raise ChildProcessError(f"coracle-{slot} exited with {ended}")
            if slot not in self.ready and self._is_ready(slot, pod):
                self._api.set_ready(f"coracle-{slot}")
                self.ready |= {slot}
        return removed

    def command(self, *words: str) -> list[str]:
        """Returns a command line of `coracle` that finds only this cluster."""
        endpoints = ",".join(f"{self.address(slot)}:7400" for slot in range(3))
        alone = ["env", "-i", f"HOME={self._api.scratch}", str(self._program)]
        return [*alone, "--endpoints", endpoints, *words]

    def get(self, slot: int, path: str) -> str:
        """Requests a path from a pod's HTTP port."""
        url = f"http://{self.address(slot)}:7600{path}"
        return run("curl", "-fsS", "--noproxy", "*", "--max-time", "10", url)

    def address(self, slot: int) -> str:
        """Returns a pod's address."""
        return f"{self._network}.{slot + 1}"

    def logs(self) -> list[str]:
        """Returns the last lines of each pod's log."""
        logs = sorted(self._api.scratch.glob("coracle-*.log"))
        return [
            f"{log.stem}: {line}" for log in logs for line in log.read_text().splitlines()[-10:]
        ]

    def close(self) -> None:
        """Kills all pods."""
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _start(self, slot: int, pod: Object) -> None:
        name = re.compile(rf"coracle-(\d+)\.coracle-headless\.{NAMESPACE}\.svc\.cluster\.local")
        env = {}
        for key, value in self._api.environment(pod).items():
            resolved = name.sub(lambda found: self.address(int(found[1])), value)
            env[key] = resolved.replace("0.0.0.0", self.address(slot))
        claim = self._api.get("pvc", f"data-coracle-{slot}")["metadata"]["uid"]
        volume = self._api.scratch / claim
        volume.mkdir(exist_ok=True)
        env["CORACLE__NODE__DATA_DIR"] = str(volume)
        command = [self._program, *pod["spec"]["containers"][0]["args"]]
        with (self._api.scratch / f"coracle-{slot}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=volume, env=env, stdout=log, stderr=log)
        self._processes[slot] = process

    def _is_ready(self, slot: int, pod: Object) -> bool:
        try:
            self.get(slot, pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"])
        except Failure:
            return False
        return True
