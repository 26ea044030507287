"""Runs the pods that the StatefulSet controller creates from the chart, as test machines.

Each gets the image's root, and the user, arguments, variables and volumes of its Pod object. A
shared /etc/hosts stands in for the cluster's DNS, and each start has a new address.
"""

import base64
import json
import os
import re
import shlex
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path

import api_server
import check_container
import network
from api_server import TIMEOUT, ApiServer, Object
from host import Failure, empty_directory, expect, install, retry, run, scratch_directory, write
from machine import Boot, Machine
from release import Release

NAMES = ("coracle-0", "coracle-1", "coracle-2")
DOMAIN = f"{api_server.NAMESPACE}.svc.cluster.local"
QUICK = "stopDelaySeconds=1"


def insecure(release: Release) -> None:
    """Bootstraps a cluster, and holds a rollout up with a pod that cannot catch up."""
    with _pods(release) as pods:
        pods.bootstrap("insecure=true")
        before = pods.api.uids()
        pods.api.upgrade(QUICK, "insecure=true", "config.limits.connection_age=30m")
        pods.api.wait_for_replacement("coracle-2", before)
        pods.stop("coracle-2")
        pods.coracle("coracle-0", "put", "missed", "meanwhile")
        pods.publish(())
        pods.start("coracle-2")
        # After 30 s, the node calls itself ready regardless.
        retry(lambda: pods.get("coracle-2", {"path": "/readyz", "port": "http"}), TIMEOUT)
        expect(not pods.is_ready("coracle-2"), "a pod is ready although it reaches no other")
        pods.probe("coracle-2", "livenessProbe")
        pods.publish(NAMES)
        before = pods.api.uids()
        pods.wait_until_ready("coracle-2")
        pods.roll(before, "coracle-1", "coracle-0")
        expect(pods.coracle("coracle-2", "get", "missed") == "meanwhile", "a write is lost")


def secured(release: Release) -> None:
    """Bootstraps with node.pem and a storage key, and rolls over to cert-manager and a new key."""
    with _pods(release) as pods:
        api = pods.api
        advice = api.refusal()
        program = shlex.quote(str(pods.image.base) + pods.image.program())
        api.follow(advice.replace("  coracle cert", f"  env {program} cert"), "env", "kubectl")
        keys = {"disk.key": "ab" * 32, "new.key": "cd" * 32}
        api.create("v1", "Secret", "coracle-disk", stringData=keys)
        encrypted = "encryption.secret=coracle-disk"
        pods.bootstrap("credentials=coracle-node", encrypted)
        old_key = pods.key_id()
        for host in (pods.host("coracle-1"), f"coracle.{DOMAIN}", "coracle.db.svc"):
            # As the clients of other languages do, curl checks the name that it dials.
            address = f"{host}:7600:{pods.machines['coracle-1'].address}"
            trust = f"{api.scratch}/trust.pem"
            pods.curl("--cacert", trust, "--resolve", address, f"https://{host}:7600/livez")

        _split_credentials(api)
        before = api.uids()
        issued = ("credentials=issued", "credentialsFormat=tls", "trustBundle=bundle")
        api.upgrade(QUICK, *issued, encrypted, "encryption.keys={new.key,disk.key}")
        pods.roll(before, *reversed(NAMES))
        expect(pods.key_id() != old_key, "the pods still use the old storage key")


def _split_credentials(api: ApiServer) -> None:
    text = (api.scratch / "node.pem").read_text()
    blocks = re.findall(r"-----BEGIN .+?-----END [A-Z ]+-----\n", text, re.DOTALL)
    [key] = [block for block in blocks if "PRIVATE KEY" in block]
    own, *authorities = [block for block in blocks if block != key]
    api.create("v1", "Secret", "issued", stringData={"tls.crt": own, "tls.key": key})
    api.create("v1", "ConfigMap", "bundle", data={"ca.crt": "".join(authorities)})


class Pods:
    """Does for three pods what their kubelets would."""

    def __init__(self, api: ApiServer, net: network.Network, image: Boot, tmpfs: Path) -> None:
        self.api, self.image, self._net, self._tmpfs = api, image, net, tmpfs
        self.machines: dict[str, Machine] = {}
        self._specs: dict[str, Object] = {}
        self._numbers = count(1)
        self._hosts = api.scratch / "hosts"
        self._published: tuple[str, ...] = NAMES
        write(image.base / "etc/hosts", "")
        # With this, the user can write to nothing but volumes, as on a read-only root.
        (image.base / "tmp").chmod(0o755)

    def bootstrap(self, *values: str) -> None:
        """Installs the chart, and expects a cluster that serves and can be scraped."""
        self.api.upgrade(QUICK, "bootstrap=true", *values)
        self.api.wait_for_pods(len(NAMES))
        for name in NAMES[:2]:
            self.start(name)
        retry(lambda: self.probe(NAMES[0], "livenessProbe"), TIMEOUT)
        expect(not self.is_ready(NAMES[0]), "a pod is ready before the cluster exists")
        self.start(NAMES[2])
        for name in NAMES:
            self.wait_until_ready(name)
        self.coracle(NAMES[0], "put", "greeting", "hello")
        self._expect_healthy()
        metrics = self.get(NAMES[1], {"path": "/metrics", "port": "http"})
        expect("coracle_build_info" in metrics, f"these are not the metrics:\n{metrics}")

    def roll(self, before: dict[str, str], *order: str) -> None:
        """Follows the controller through a rollout."""
        for name in order:
            self.api.wait_for_replacement(name, before)
            before = self.api.uids()
            self.stop(name)
            self.start(name)
            self.wait_until_ready(name)
        self._expect_healthy()

    def start(self, name: str) -> None:
        """Starts a pod's container."""
        pod = self.api.pods()[name]
        spec = self._specs[name] = pod["spec"]
        [container] = spec["containers"]
        user = spec["securityContext"]
        volumes = {volume["name"]: self._volume(name, volume) for volume in spec["volumes"]}
        mounts = {it["mountPath"]: volumes[it["name"]] for it in container["volumeMounts"]}
        self._hosts.touch()
        boot = replace(
            self.image,
            command=[self.image.command[0], *container["args"]],
            env={**self.image.env, **self.api.environment(pod)},
            user=user["runAsUser"],
            group=user["fsGroup"],
            volumes={**mounts, "/etc/hosts": self._hosts},
        )
        self.machines[name] = Machine(self._net, next(self._numbers), boot, self.api.scratch)
        self.publish(self._published)

    def stop(self, name: str) -> None:
        """Expects that a pod ends by itself within its grace period."""
        began = time.monotonic()
        code = self.machines[name].stop(signal.SIGTERM)
        seconds = time.monotonic() - began
        in_time = seconds < self._specs[name]["terminationGracePeriodSeconds"]
        expect(code == 0 and in_time, f"{name} exited with {code} after {seconds:.0f} s")
        self.machines.pop(name).close()

    def publish(self, names: tuple[str, ...]) -> None:
        """Lets the names of these pods resolve, from now on."""
        self._published = names
        running = [name for name in names if name in self.machines]
        lines = [f"{self.machines[name].address} {self.host(name)}\n" for name in running]
        write(self._hosts, "".join(lines))

    def host(self, name: str) -> str:
        """Returns the DNS name that Kubernetes gives a pod."""
        return f"{self._specs[name]['hostname']}.{self._specs[name]['subdomain']}.{DOMAIN}"

    def coracle(self, name: str, *words: str) -> str:
        """Runs the command line as `kubectl exec` would."""
        return self.machines[name].run("coracle", *words).strip()

    def key_id(self) -> str:
        """Expects that one key encrypts all pods, and returns its id."""
        nodes = json.loads(self.coracle(NAMES[0], "node", "ls", "-o", "json"))["items"]
        ids: set[str] = {node.get("storageKeyId", "") for node in nodes}
        expect(len(ids) == 1 and all(ids), f"the pods have the storage keys {ids}")
        return ids.pop()

    def curl(self, *words: str) -> str:
        """Requests a page on the pods' network."""
        return run(*self._net.enter, "curl", "-fsS", "--noproxy", "*", "--max-time", "10", *words)

    def get(self, name: str, request: Object) -> str:
        """Requests a path from one of a pod's named ports."""
        [container] = self._specs[name]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        address = f"{self.machines[name].address}:{ports[request['port']]}"
        return self.curl(f"http://{address}{request['path']}")

    def probe(self, name: str, probe: str) -> None:
        """Expects that one of a pod's probes passes."""
        self.get(name, self._specs[name]["containers"][0][probe]["httpGet"])

    def is_ready(self, name: str) -> bool:
        """Returns whether a pod's readiness probe passes."""
        try:
            self.probe(name, "readinessProbe")
        except Failure:
            return False
        return True

    def wait_until_ready(self, name: str) -> None:
        """Waits for a pod's readiness probe, and reports it to the API server."""
        retry(lambda: self.probe(name, "readinessProbe"), TIMEOUT)
        self.api.set_ready(name)

    def _expect_healthy(self) -> None:
        self.coracle(NAMES[0], "doctor", "--wait", "2m")
        for name in NAMES:
            expect(self.coracle(name, "get", "greeting") == "hello", f"{name} has lost a write")

    def _volume(self, pod: str, volume: Object) -> Path:
        """Fills a volume. All of it belongs to root and the pod's fsGroup."""
        if "persistentVolumeClaim" in volume:
            directory = Path(self.api.scratch, volume["persistentVolumeClaim"]["claimName"])
            (directory / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        else:
            directory = empty_directory(self._tmpfs / f"{volume['name']}-{pod}")
        group = self._specs[pod]["securityContext"]["fsGroup"]
        os.chown(directory, 0, group)
        directory.chmod(0o2770 if "persistentVolumeClaim" in volume else 0o2750)
        if secret := volume.get("secret"):
            for name, text in self.api.get("secret", secret["secretName"])["data"].items():
                write(directory / name, base64.b64decode(text).decode(), secret["defaultMode"])
        for source in volume.get("projected", {}).get("sources", []):
            [(kind, reference)] = source.items()
            data = self.api.get(kind.lower(), reference["name"])["data"]
            for item in reference["items"]:
                text = data[item["key"]]
                text = base64.b64decode(text).decode() if kind == "secret" else text
                write(directory / item["path"], text, volume["projected"]["defaultMode"])
        return directory


@contextmanager
def _pods(release: Release) -> Iterator[Pods]:
    install("curl", "procps")
    with (
        scratch_directory() as scratch,
        api_server.start(scratch, release.verified("chart")) as api,
        network.create() as net,
        # A kubelet keeps Secrets in memory. Beside the data, a key would raise a warning.
        tempfile.TemporaryDirectory(dir="/dev/shm", prefix="coracle-package-") as tmpfs,
    ):
        pods = Pods(api, net, check_container.unpack(release, scratch), Path(tmpfs))
        try:
            yield pods
        except Failure as error:
            consoles = [machine.console().splitlines() for machine in pods.machines.values()]
            logs = [line for lines in consoles for line in lines[-15:]]
            raise Failure("\n".join([str(error), *logs])) from error
        finally:
            for machine in pods.machines.values():
                machine.close()
