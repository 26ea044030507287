"""A real Kubernetes for the checks of the chart. kubernetes.sh boots it, and says how.

Its volumes are directories that every machine can mount.
"""

import json
import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import bare_image
import debian
from host import (
    CACHE,
    CHECKOUT,
    HERE,
    Failure,
    Word,
    empty_directory,
    expect,
    install,
    retry,
    run,
    say,
    scratch_directory,
    write,
)

NAMESPACE = "db"
STORAGE_CLASS = "fast"
# Enough for every claim of a check, because none is used twice.
VOLUMES = 16

# Limits every wait. Sized for a busy machine with two cores.
TIMEOUT = 300

# One of each package of deploy/tool that has programs of Kubernetes.
TOOLS = ("helm", "kubectl", "kubelet", "kube-apiserver", "etcd", "coredns")
# These are only unpacked, because installing containerd would start it.
RUNTIME_PACKAGES = ["containerd", "runc", "containernetworking-plugins"]

# Lets the pods use the loaded image, share a small machine, and stop soon.
SMALL = (
    "image.repository=coracle",
    "image.pullPolicy=Never",
    "resources.requests.cpu=250m,resources.limits.memory=1Gi",
    "restore.resources.requests.cpu=250m",
    "stopDelaySeconds=1",
)

Object = dict[str, Any]


@dataclass(frozen=True)
class Subject:
    """What a check installs: a chart, the archive of its image, and the program for clients."""

    chart: Path
    image: Path
    program: Path


class Kubernetes:
    """Runs commands on the hub, which finds only this Kubernetes, whatever the user has set up."""

    def __init__(self, scratch: Path, chart: Path, env: list[str], hub: int) -> None:
        self.scratch, self.chart = scratch, chart
        self.namespaces = Path(f"/proc/{hub}/ns")
        names = {"net": "net", "mount": "mnt", "pid": "pid_for_children"}
        flags = [f"--{flag}={self.namespaces / name}" for flag, name in names.items()]
        enter = shlex.join(["nsenter", *flags, "env", f"--chdir={scratch}", "-i", *env])
        write(scratch / "hub", f'#!/bin/sh\nexec {enter} "$@"\n', 0o755)

    def command(self, *words: Word) -> list[Word]:
        """Returns a command line that runs on the hub."""
        return [self.scratch / "hub", *words]

    def run(self, *words: Word) -> str:
        """Runs a command on the hub."""
        return run(*self.command(*words), timeout=2 * TIMEOUT)

    def failure(self, *words: Word) -> str:
        """Expects that a command fails, and returns its output."""
        try:
            self.run(*words)
        except Failure as error:
            return str(error).partition("\n")[2]
        raise Failure(f"{words} should fail")

    def coracle(self, pod: str, *words: str) -> str:
        """Runs the command line in a pod."""
        return self.run("kubectl", "exec", pod, "--", "coracle", *words).strip()

    def curl(self, *words: str) -> str:
        """Requests a page."""
        return self.run("curl", "-fsS", "--max-time", "10", *words)

    def get(self, *words: str) -> Object:
        """Returns an object, or a list of them."""
        found: Object = json.loads(self.run("kubectl", "get", *words, "--output=json"))
        return found

    def create(self, version: str, kind: str, name: str, **fields: object) -> None:
        """Creates an object."""
        self.create_all([_object(version, kind, name, **fields)])

    def create_all(self, objects: list[Object]) -> None:
        """Creates some objects."""
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        write(self.scratch / "objects.json", json.dumps(listed))
        self.run("kubectl", "create", "--filename=objects.json")

    def define(self, group: str, version: str, kind: str) -> None:
        """Defines an operator's kind without its schema, which no package has."""
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        only = {"name": version, "served": True, "storage": True}
        versions = [only | {"schema": {"openAPIV3Schema": schema}}]
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        spec = {"group": group, "scope": "Namespaced", "names": names, "versions": versions}
        name = f"{names['plural']}.{group}"
        self.create("apiextensions.k8s.io/v1", "CustomResourceDefinition", name, spec=spec)
        retry(lambda: self.get(name), TIMEOUT)

    def pods(self) -> dict[str, Object]:
        """Returns the nodes' pods by name."""
        found = self.get("pods", "--selector=app.kubernetes.io/name=coracle")["items"]
        return {pod["metadata"]["name"]: pod for pod in found}

    def uids(self) -> dict[str, str]:
        """Returns the ids of the pods that are not ending. A replaced pod has a new one."""
        pods = [pod["metadata"] for pod in self.pods().values()]
        return {pod["name"]: pod["uid"] for pod in pods if "deletionTimestamp" not in pod}

    def replaced_since(self, before: dict[str, str]) -> list[str]:
        """Returns those of the pods in `before` that are gone or ending."""
        now = self.uids()
        return [name for name, uid in before.items() if now.get(name) != uid]

    def ready(self) -> set[str]:
        """Returns the names of the ready pods."""
        return {
            name
            for name, pod in self.pods().items()
            for condition in pod["status"].get("conditions", [])
            if (condition["type"], condition["status"]) == ("Ready", "True")
        }

    def wait_for_pods(self, count: int) -> None:
        """Waits until the controller has seen the latest change, and `count` pods exist."""

        def check() -> None:
            found = self.get("statefulset", "coracle")
            seen = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            expect(seen and len(self.pods()) == count, f"there should be {count} pods")

        poll(check)

    def wait_for_rollout(self, release: str = "coracle") -> None:
        """Waits until all pods of a release have the latest values, and are ready."""

        def check() -> None:
            found = self.get("statefulset", release)
            status, count = found["status"], found["spec"]["replicas"]
            seen = status.get("observedGeneration") == found["metadata"]["generation"]
            counts = {status.get(it) for it in ("replicas", "updatedReplicas", "readyReplicas")}
            expect(seen and counts == {count}, f"the rollout of {release} has not ended: {status}")

        poll(check)

    def helm(self, *values: str, release: str = "coracle") -> list[Word]:
        """Returns the command that installs or upgrades a release with exactly these values."""
        settings = [f"--set={value}" for value in (*SMALL, *values)]
        return ["helm", "upgrade", "--install", release, self.chart, *settings]

    def upgrade(self, *values: str, release: str = "coracle") -> str:
        """Runs the command of `helm`, and returns the notes."""
        return self.run(*self.helm(*values, release=release))

    def refusal(self, text: str, *values: str) -> str:
        """Expects that the chart refuses an upgrade with some text, and returns its message."""
        message = self.failure(*self.helm(*values))
        is_meant = "execution error" in message and text in message
        expect(is_meant, f"the chart should refuse with `{text}`:\n{message}")
        return message

    def follow(self, message: str, *starts: str) -> None:
        """Runs those commands in a message of the chart that have one of some beginnings."""
        indented = tuple(f"  {start} " for start in starts)
        commands = [line for line in message.splitlines() if line.startswith(indented)]
        expect(commands, f"this has no command:\n{message}")
        self.run("bash", "-euo", "pipefail", "-c", "\n".join(commands))


def poll(check: Callable[[], object], seconds: float = TIMEOUT) -> None:
    """Repeats a check until it passes. The pauses leave the cores to the pods."""

    def paced() -> None:
        try:
            check()
        except Failure:
            time.sleep(1)
            raise

    retry(paced, seconds)


@contextmanager
def start(subject: Subject, machines: int) -> Iterator[Kubernetes]:
    """Provides a Kubernetes with one namespace, which admits only restricted pods."""
    expect(os.geteuid() == 0, "Kubernetes runs in namespaces: run this as root")
    with scratch_directory() as scratch:
        env = _prepare(subject, scratch)
        with (scratch / "boot.log").open("wb") as log:
            process = subprocess.Popen(
                ["env", "-i", *env, HERE / "kubernetes.sh", "run", str(machines)],
                cwd=scratch,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        with process:
            try:
                assert process.stdout
                if not (cgroup := process.stdout.readline().strip()):
                    raise Failure(f"Kubernetes did not boot\n{_logs(scratch)}")
                say(f"  Kubernetes runs with {cgroup}; machines: {machines}")
                hub = int((scratch / "hub.pid").read_text())
                with _furnished(Kubernetes(scratch, subject.chart, env, hub)) as kube:
                    yield kube
            finally:
                process.terminate()


def _prepare(subject: Subject, scratch: Path) -> list[str]:
    """Lays out what kubernetes.sh needs, and returns its variables."""
    pause = {"User": "65535", "Entrypoint": ["sleep", "infinity"], "Env": ["PATH=/usr/local/bin"]}
    images = empty_directory(scratch / "images")
    bare_image.make("localhost/pause:1", Path("/bin/sleep"), pause, images / "pause.tar")
    (images / "coracle.tar").symlink_to(subject.image)
    (empty_directory(scratch / "bin") / "coracle").symlink_to(subject.program)
    path = ":".join(map(str, [scratch / "bin", *_programs()]))
    return [
        f"PATH={path}:/usr/sbin:/usr/bin:/sbin:/bin",
        f"HOME={scratch}",
        f"KUBECONFIG={scratch}/kubeconfig",
        f"NAMESPACE={NAMESPACE}",
        f"TIMEOUT={TIMEOUT}",
    ]


@cache
def _programs() -> list[Path]:
    """Returns the directories of the programs. Downloads them on first use."""
    install("curl", "iproute2", "iptables", "libseccomp2", "openssl", "zstd")
    runtime = CACHE / "container-runtime"
    if not runtime.exists():
        with scratch_directory() as scratch:
            for package in debian.download(RUNTIME_PACKAGES, scratch / "packages"):
                run("dpkg-deb", "--extract", package, scratch / "root")
            (scratch / "root").rename(runtime)
    tools = [Path(run(CHECKOUT / "deploy/tool", name, live=True).strip()) for name in TOOLS]
    unpacked = [runtime / "usr" / name for name in ("bin", "sbin", "lib/cni")]
    return unpacked + [tool.parent for tool in tools]


@contextmanager
def _furnished(kube: Kubernetes) -> Iterator[Kubernetes]:
    """Adds the namespace and the volumes, and gives a failure the state of the pods."""
    namespace = _object("v1", "Namespace", NAMESPACE)
    modes = [f"pod-security.kubernetes.io/{mode}" for mode in ("enforce", "warn")]
    namespace["metadata"]["labels"] = dict.fromkeys(modes, "restricted")
    disks = _object("storage.k8s.io/v1", "StorageClass", STORAGE_CLASS, allowVolumeExpansion=True)
    disks["provisioner"] = "kubernetes.io/no-provisioner"
    disks["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}
    volumes = [_volume(kube.scratch / f"volumes/v{number}") for number in range(VOLUMES)]
    kube.create_all([namespace, disks, *volumes])
    try:
        yield kube
    except Failure as error:
        details = [str(error)]
        with suppress(Failure):
            details.append(kube.run("kubectl", "get", "pods", "--output=wide"))
            details += kube.run("kubectl", "events", "--types=Warning").splitlines()[-10:]
            every = "--selector=app.kubernetes.io/instance"
            details.append(
                kube.run("kubectl", "logs", every, "--prefix", "--tail=6", "--ignore-errors")
            )
        raise Failure("\n".join(details)) from error


def _object(version: str, kind: str, name: str, **fields: object) -> Object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def _volume(directory: Path) -> Object:
    (directory / "lost+found").mkdir(mode=0o700, parents=True)
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}
    spec = {
        "storageClassName": STORAGE_CLASS,
        "capacity": {"storage": "1Ti"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(directory)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
    }
    return _object("v1", "PersistentVolume", directory.name, spec=spec)


def _logs(scratch: Path) -> str:
    """Returns the last lines of all programs of Kubernetes."""
    return "\n".join(
        f"{log.relative_to(scratch)}: {line}"
        for log in sorted([*scratch.glob("*.log"), *scratch.glob("m[0-9]/*.log")])
        for line in log.read_text(errors="replace").splitlines()[-4:]
    )
