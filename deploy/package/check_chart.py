"""Takes a cluster on three machines through the procedures of docs/kubernetes.md."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import kubernetes
from host import CHECKOUT, expect, say, write
from kubernetes import STORAGE_CLASS, Kubernetes, Subject, poll

# The value sets that `./x test` renders.
EXAMPLES = CHECKOUT / "cli/tests/it/chart"

PLAIN = ("insecure=true", f"persistence.storageClass={STORAGE_CLASS}")
UNGUARDED = (*PLAIN, "rolloutGuard=false")
GUARDED = (*PLAIN, "monitoring.enabled=true")
USUAL = (*GUARDED, "persistence.size=1Ti")

CLIENT = ("coracle", "--endpoints=coracle.db.svc:7400")


def life_cycle(subject: Subject) -> None:
    """Installs, upgrades, damages, enlarges and removes a cluster, and expects every write."""
    with kubernetes.start(subject, machines=3) as kube:
        for kind in ("PodMonitor", "PrometheusRule"):
            kube.define("monitoring.coreos.com", "v1", kind)
        _validate_examples(kube)
        steps = (_install, _enlarge, _restart, _correct, _lose_volume, _repair)
        for step in steps:
            say(f"  {step.__name__.strip('_').replace('_', ' ')}")
            step(kube)
            kube.run(*CLIENT, "put", step.__name__, "done")
        kube.coracle("coracle-0", "doctor", "--wait", "2m")
        for step in steps:
            kube.run(*CLIENT, "get", step.__name__)
        kube.run("helm", "uninstall", "coracle")
        poll(lambda: expect(not kube.pods(), "pods outlive the release"))
        expect(len(kube.get("pvc")["items"]) == 3, "the volumes should outlive the release")


def _validate_examples(kube: Kubernetes) -> None:
    examples = sorted(EXAMPLES.glob("*.yaml"))
    expect(examples, f"{EXAMPLES} has no values")
    strictly = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    for values in examples:
        rendered = kube.run("helm", "template", "coracle", kube.chart, "--values", values)
        write(kube.scratch / values.name, rendered)
        kube.run("kubectl", "create", *strictly, "--filename", values.name)


def _install(kube: Kubernetes) -> None:
    """Installs with no rights beyond the namespace, and then adds the policy."""
    kube.run("kubectl", "create", "rolebinding", "team", "--clusterrole=admin", "--user=team")
    notes = kube.run(*kube.helm(*UNGUARDED, "bootstrap=true"), "--kube-as-user=team")
    for text in ("coracle.db.svc:7400", "bootstrap=false", "rolloutGuard=true", "Kubernetes 1.35"):
        expect(text in notes, f"the notes lack `{text}`:\n{notes}")
    kube.wait_for_rollout()
    zones = {node["zone"] for node in _nodes(kube)}
    expect(zones == {"z1", "z2", "z3"}, f"the nodes should have their machines' zones: {zones}")
    metrics = kube.curl(_url(kube, "coracle-1", "metrics"))
    expect("coracle_build_info" in metrics, f"these are not the metrics:\n{metrics}")
    # A policy must also work the second time, as after a new install.
    for values in (GUARDED, UNGUARDED, GUARDED):
        _upgrade_in_place(kube, 3, *values)


def _enlarge(kube: Kubernetes) -> None:
    before = kube.uids()
    kube.follow(kube.refusal(f"size (100Gi) and class ({STORAGE_CLASS})", *USUAL), "kubectl")
    kube.refusal("has 3 pods", *USUAL, "replicas=2")
    _upgrade_in_place(kube, 3, *USUAL)
    templates = kube.get("statefulset", "coracle")["spec"]["volumeClaimTemplates"]
    claims = kube.get("pvc")["items"] + templates
    sizes = [claim["spec"]["resources"]["requests"]["storage"] for claim in claims]
    expect(sizes == ["1Ti"] * 4, f"the claims and their template have {sizes}")
    kube.wait_for_rollout()
    _expect_replaced(kube, before)


def _restart(kube: Kubernetes) -> None:
    """While a pod is down, tries each way to stop a second one, and then those that are safe."""
    before = kube.uids()
    with _drained(kube, "coracle-0"):
        _expect_no_eviction(kube, "coracle-1")
        down = "restart coracle-1 while coracle-0 is not ready"
        kube.refusal(down, *USUAL, "config.limits.connections=8192")
        kube.run("kubectl", "rollout", "restart", "statefulset/coracle")

        def waits() -> None:
            events = kube.run("kubectl", "events", "--for=statefulset/coracle")
            is_denied = "the rollout waits" in events
            is_over = is_denied or "coracle-2" in kube.replaced_since(before)
            expect(is_over, f"the rollout should be refused:\n{events}")

        poll(waits)
        kube.run("kubectl", "delete", "pod", "coracle-0")
        # The further pods find no machine. check_scaling.py runs some.
        _upgrade_in_place(kube, 5, *USUAL, "replicas=5")
        kube.refusal("from coracle-3 on", *USUAL)
        notes = _upgrade_in_place(kube, 3, *USUAL, "scaleIn=true")
        expect("data-coracle-3" in notes, f"the notes do not name the claims:\n{notes}")
        kube.run("kubectl", "delete", "pvc", "data-coracle-3", "data-coracle-4")
        _expect_replaced(kube, before, "coracle-0")
        kube.run(*CLIENT, "put", "missed", "meanwhile")
    kube.wait_for_rollout()
    _expect_replaced(kube, before, *before)


def _correct(kube: Kubernetes) -> None:
    """Expects that a bad upgrade stops at its first pod, and that going back repairs that."""
    before = kube.uids()
    kube.upgrade(*USUAL, "image.tag=missing")
    poll(lambda: expect(":missing" in json.dumps(kube.pods()), "no pod has the new image"))
    kube.upgrade(*USUAL)
    kube.wait_for_rollout()
    _expect_replaced(kube, before, "coracle-2")


def _lose_volume(kube: Kubernetes) -> None:
    """Starts an empty pod on a machine whose firewall lacks the peers' port at first."""
    machine = kube.pods()["coracle-2"]["spec"]["nodeName"]
    rules = [
        f"FORWARD {side} {machine} -p tcp --dport 7500 -j DROP".split() for side in ("-i", "-o")
    ]
    for rule in rules:
        kube.run("iptables", "--table=mangle", "--append", *rule)
    kube.run("kubectl", "delete", "pvc/data-coracle-2", "pod/coracle-2")
    # The node passes this once it has given up its search for a cluster.
    poll(lambda: kube.curl(_url(kube, "coracle-2", "readyz")))
    kube.curl(_url(kube, "coracle-2", "livez"))
    kube.failure("kubectl", "wait", "--for=condition=Ready", "--timeout=6s", "pod/coracle-2")
    _expect_no_eviction(kube, "coracle-1")
    for rule in rules:
        kube.run("iptables", "--table=mangle", "--delete", *rule)
    kube.wait_for_rollout()
    kube.coracle("coracle-2", "doctor", "--wait", "4m")


def _repair(kube: Kubernetes) -> None:
    """Gives more memory to a pod that is down, and then to the others."""
    values = (*USUAL, "resources.limits.memory=2Gi")
    with _drained(kube, "coracle-0"):
        kube.refusal("updateStrategy.type=OnDelete", *values)
        _upgrade_in_place(kube, 3, *values, "updateStrategy.type=OnDelete")
        kube.run("kubectl", "delete", "pod", "coracle-0")
    poll(lambda: expect(len(kube.ready()) == 3, "coracle-0 should return"))
    expect('"2Gi"' in json.dumps(kube.pods()["coracle-0"]), "the deleted pod has the old values")
    before = kube.uids()
    kube.upgrade(*values)
    kube.wait_for_rollout()
    _expect_replaced(kube, before, "coracle-1", "coracle-2")


@contextmanager
def _drained(kube: Kubernetes, pod: str) -> Iterator[None]:
    """Keeps a pod down during a block, since each other machine has a pod already."""
    machine = kube.pods()[pod]["spec"]["nodeName"]
    kube.run("kubectl", "drain", machine, "--delete-emptydir-data")
    kube.wait_for_pods(3)
    yield
    kube.run("kubectl", "uncordon", machine)


def _upgrade_in_place(kube: Kubernetes, count: int, *values: str) -> str:
    before = kube.uids()
    notes = kube.upgrade(*values)
    kube.wait_for_pods(count)
    _expect_replaced(kube, before, *list(before)[count:])
    return notes


def _expect_replaced(kube: Kubernetes, before: dict[str, str], *names: str) -> None:
    replaced = kube.replaced_since(before)
    expect(replaced == list(names), f"{list(names)} should be replaced, but {replaced} are")


def _expect_no_eviction(kube: Kubernetes, pod: str) -> None:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    write(kube.scratch / "eviction.json", json.dumps(eviction))
    path = f"/api/v1/namespaces/{kubernetes.NAMESPACE}/pods/{pod}/eviction"
    answer = kube.failure("kubectl", "create", f"--raw={path}", "--filename=eviction.json")
    expect("disruption budget" in answer, f"the budget should keep {pod}: {answer}")


def _nodes(kube: Kubernetes) -> list[kubernetes.Object]:
    return list(json.loads(kube.coracle("coracle-0", "node", "ls", "-o", "json"))["items"])


def _url(kube: Kubernetes, pod: str, page: str) -> str:
    address = kube.get("pod", pod)["status"].get("podIP")
    expect(address, f"{pod} has no address")
    return f"http://{address}:7600/{page}"
