"""A Kubernetes control plane on loopback. It has no machines, so its pods stay pending."""

import json
import re
import secrets
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from host import CHECKOUT, Failure, Word, expect, install, retry, run, write

NAMESPACE = "db"

# Limits every wait. Sized for a busy machine with two cores.
TIMEOUT = 180

CONTROLLERS = "statefulset,disruption,garbagecollector,pvc-protection,horizontalpodautoscaling"
# The chart's guard tells the controllers from the user by this name.
CONTROLLER_USER = "system:kube-controller-manager"

Object = dict[str, Any]


class ApiServer:
    """Runs kubectl and Helm against the control plane, whatever cluster the user has set up."""

    def __init__(self, scratch: Path, chart: Path) -> None:
        self.scratch, self.chart, self.config = scratch, chart, scratch / "kubeconfig"
        self._env = {"HOME": str(scratch), "KUBECONFIG": str(self.config)}
        self._env["PATH"] = f"{_tool('kubectl').parent}:{_tool('helm').parent}:/usr/bin:/bin"

    def run(self, *words: Word) -> str:
        """Runs a command that finds only this control plane."""
        variables = [f"{name}={value}" for name, value in self._env.items()]
        return run("env", "-i", *variables, *words, cwd=self.scratch, timeout=TIMEOUT)

    def get(self, *words: str) -> Object:
        """Returns an object, or a list of them."""
        found: Object = json.loads(self.run("kubectl", "get", *words, "--output=json"))
        return found

    def create(self, version: str, kind: str, name: str, **fields: object) -> None:
        """Creates an object."""
        head = {"apiVersion": version, "kind": kind, "metadata": {"name": name}}
        write(self.scratch / "object.json", json.dumps(head | fields))
        self.run("kubectl", "create", "--filename=object.json")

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

    def set_status(self, kind: str, name: str, **status: object) -> None:
        """Reports what a kubelet or a storage driver would."""
        patch = json.dumps({"status": status})
        self.run("kubectl", "patch", kind, name, "--subresource=status", "--patch", patch)

    def set_ready(self, pod: str, is_ready: bool = True) -> None:
        """Reports the result of a pod's readiness probe."""
        condition = {"type": "Ready", "status": str(is_ready)}
        self.set_status("pod", pod, phase="Running", conditions=[condition])

    def pods(self) -> dict[str, Object]:
        """Returns the pods by name."""
        return {pod["metadata"]["name"]: pod for pod in self.get("pods")["items"]}

    def environment(self, pod: Object) -> dict[str, str]:
        """Returns the variables that a kubelet would give a pod's container."""
        [container] = pod["spec"]["containers"]
        env: dict[str, str] = {}
        for source in container["envFrom"]:
            env |= self.get("configmap", source["configMapRef"]["name"])["data"]
        # A label that the pod lacks gives an empty variable.
        labels = pod["metadata"]["labels"].items()
        fields = {f"metadata.labels['{key}']": value for key, value in labels}
        fields["metadata.name"] = pod["metadata"]["name"]
        for variable in container["env"]:
            if "valueFrom" in variable:
                value = fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "")
            else:
                value = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], variable["value"])
            env[variable["name"]] = value
        return env

    def uids(self) -> dict[str, str]:
        """Returns the pods' ids by name. A replaced pod has a new one."""
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def wait_for_pods(self, count: int) -> None:
        """Waits until the controller has seen the latest change, and `count` pods exist."""

        def check() -> None:
            found = self.get("statefulset", "coracle")
            seen = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            expect(seen and len(self.pods()) == count, f"there should be {count} pods")

        retry(check, TIMEOUT)

    def wait_for_replacement(self, name: str, before: dict[str, str]) -> None:
        """Waits until a pod is replaced, and expects that no other is."""
        old, message = before[name], f"{name} should be replaced"
        retry(lambda: expect(self.uids().get(name, old) != old, message), TIMEOUT)
        now = self.uids()
        replaced = [other for other, uid in before.items() if now.get(other) != uid]
        expect(replaced == [name], f"the rollout should replace {name}, but took {replaced}")

    def upgrade(self, *values: str) -> str:
        """Installs or upgrades the release with exactly these values, and returns the notes."""
        settings = [f"--set={value}" for value in ("image.repository=coracle", *values)]
        return self.run("helm", "upgrade", "--install", "coracle", self.chart, *settings)

    def refusal(self, *values: str) -> str:
        """Expects that the chart refuses an upgrade, and returns its message."""
        try:
            self.upgrade(*values)
        except Failure as error:
            expect("execution error" in str(error), f"the chart itself should refuse: {error}")
            return str(error)
        raise Failure(f"the chart accepted {values}")

    def follow(self, message: str, *programs: str) -> None:
        """Runs the commands that a message of the chart prints."""
        starts = tuple(f"  {program} " for program in programs)
        commands = [line for line in message.splitlines() if line.startswith(starts)]
        expect(commands, f"this has no command:\n{message}")
        self.run("bash", "-euo", "pipefail", "-c", "\n".join(commands))


@contextmanager
def start(scratch: Path, chart: Path) -> Iterator[ApiServer]:
    """Provides a control plane with one namespace, which admits only restricted pods."""
    install("openssl")
    api = ApiServer(scratch, chart)
    client, peer, port = _free_ports(3)
    _write_credentials(api, port)
    etcd = f"http://127.0.0.1:{client}"
    with ExitStack() as stack:
        flags = [f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"]
        flags += [f"--listen-peer-urls=http://127.0.0.1:{peer}", "--data-dir=etcd"]
        stack.enter_context(_process(scratch, "etcd", flags))

        flags = [f"--etcd-servers={etcd}", f"--secure-port={port}", "--bind-address=127.0.0.1"]
        flags += ["--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"]
        flags += ["--tls-cert-file=api.crt", "--tls-private-key-file=api.key"]
        flags += ["--token-auth-file=tokens.csv", "--authorization-mode=RBAC"]
        flags += ["--service-account-key-file=api.key", "--service-account-issuer=test"]
        flags += ["--service-account-signing-key-file=api.key"]
        flags += ["--service-cluster-ip-range=10.96.0.0/24"]
        stack.enter_context(_process(scratch, "kube-apiserver", flags))
        retry(lambda: api.run("kubectl", "get", "--raw=/readyz"), TIMEOUT)

        flags = [f"--kubeconfig={api.config}-controllers", f"--controllers={CONTROLLERS}"]
        flags += ["--secure-port=0", "--leader-elect=false"]
        flags += ["--horizontal-pod-autoscaler-sync-period=2s"]
        stack.enter_context(_process(scratch, "kube-controller-manager", flags))
        api.create("v1", "Namespace", NAMESPACE)
        labels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        api.run("kubectl", "label", "namespace", NAMESPACE, *labels)
        yield api


@cache
def _tool(name: str) -> Path:
    return Path(run(CHECKOUT / "deploy/tool", name, live=True).strip())


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = (socket.create_server(("127.0.0.1", 0)) for _ in range(count))
        return [stack.enter_context(server).getsockname()[1] for server in servers]


def _write_credentials(api: ApiServer, port: int) -> None:
    names = ["-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1"]
    files = ["-keyout", "api.key", "-out", "api.crt"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names, *files, cwd=api.scratch)
    tokens = {user: secrets.token_hex(16) for user in ("test", CONTROLLER_USER)}
    lines = [f"{token},{user},{user},system:masters\n" for user, token in tokens.items()]
    write(api.scratch / "tokens.csv", "".join(lines), 0o600)
    _write_config(api.config, port, tokens["test"])
    _write_config(Path(f"{api.config}-controllers"), port, tokens[CONTROLLER_USER])


def _write_config(path: Path, port: int, token: str) -> None:
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "api.crt"}
    context = {"cluster": "test", "user": "test", "namespace": NAMESPACE}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": context}],
        "current-context": "test",
    }
    write(path, json.dumps(config), 0o600)


@contextmanager
def _process(scratch: Path, name: str, flags: list[str]) -> Iterator[None]:
    log = scratch / f"{name}.log"
    with log.open("wb") as output:
        command: list[Word] = [_tool(name), *flags]
        process = subprocess.Popen(command, cwd=scratch, env={}, stdout=output, stderr=output)
    try:
        yield
    except Failure as error:
        if process.poll() is None:
            raise
        last = log.read_text(errors="replace").splitlines()[-10:]
        raise Failure("\n".join([str(error), f"{name} has exited:", *last])) from error
    finally:
        process.kill()
        process.wait()
