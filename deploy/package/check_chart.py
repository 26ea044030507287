"""Takes the chart through the procedures of docs/kubernetes.md on a real API server.

This finds wrong and immutable fields, and tests what the chart refuses for a running cluster. No
pod runs: the check reports their readiness itself. check_pods.py runs them.
"""

import json

import api_server
from api_server import TIMEOUT, ApiServer
from host import CHECKOUT, expect, retry, scratch_directory, write
from release import Release

# The value sets that `./x test` renders.
EXAMPLES = CHECKOUT / "cli/tests/it/chart"

USUAL = ("credentials=coracle-node", "monitoring.enabled=true", "persistence.storageClass=fast")
CHANGED = (*USUAL, "image.tag=next", "config.limits.connections=8192")


def life_cycle(release: Release) -> None:
    """Installs, upgrades, scales, enlarges and removes a cluster."""
    with (
        scratch_directory() as scratch,
        api_server.start(scratch, release.verified("chart")) as api,
    ):
        for kind in ("PodMonitor", "PrometheusRule"):
            api.define("monitoring.coreos.com", "v1", kind)
        _validate_examples(api)
        _install(api)
        _upgrade(api)
        _scale(api)
        _enlarge(api)
        _repair(api)
        api.run("helm", "uninstall", "coracle")
        retry(lambda: expect(not api.pods(), "pods outlive the release"), TIMEOUT)
        expect(len(api.get("pvc")["items"]) == 3, "the volumes should outlive the release")


def _validate_examples(api: ApiServer) -> None:
    examples = sorted(EXAMPLES.glob("*.yaml"))
    expect(examples, f"{EXAMPLES} has no values")
    strictly = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    for values in examples:
        rendered = api.run("helm", "template", "coracle", api.chart, "--values", values)
        write(api.scratch / values.name, rendered)
        api.run("kubectl", "create", *strictly, "--filename", values.name)


def _install(api: ApiServer) -> None:
    expandable = {"provisioner": "test", "allowVolumeExpansion": True}
    api.create("storage.k8s.io/v1", "StorageClass", "fast", **expandable)
    notes = api.upgrade(*USUAL, "bootstrap=true")
    for text in ("coracle.db.svc:7400", "access grant", "bootstrap=false", "Kubernetes 1.35"):
        expect(text in notes, f"the notes lack `{text}`:\n{notes}")
    # All at once, although none is ready.
    api.wait_for_pods(3)
    _set_all_ready(api)
    _expect_evictions(api, 1)
    api.set_ready("coracle-1", False)
    _expect_evictions(api, 0)
    api.set_ready("coracle-1")
    _upgrade_in_place(api, 3, *USUAL)


def _upgrade(api: ApiServer) -> None:
    api.set_ready("coracle-0", False)
    _expect_refusal(api, "restart coracle-1 while coracle-0 is not ready", *CHANGED)
    api.set_ready("coracle-0")
    before = api.uids()
    api.upgrade(*CHANGED, "image.tag=broken")
    api.wait_for_replacement("coracle-2", before)
    # The rollout waits for that pod, and a correction begins with it.
    before = api.uids()
    api.upgrade(*CHANGED)
    _roll(api, before, "coracle-2", "coracle-1", "coracle-0")


def _scale(api: ApiServer) -> None:
    # A cluster may grow while a pod is down.
    api.set_ready("coracle-0", False)
    _upgrade_in_place(api, 5, *CHANGED, "replicas=5")
    _set_all_ready(api)
    _expect_refusal(api, "from coracle-3 on", *CHANGED)
    notes = _upgrade_in_place(api, 3, *CHANGED, "scaleIn=true")
    expect("data-coracle-3" in notes, f"the notes do not name the claims:\n{notes}")
    api.run("kubectl", "delete", "pvc", "data-coracle-3", "data-coracle-4")
    _upgrade_in_place(api, 3, *CHANGED)


def _enlarge(api: ApiServer) -> None:
    for name in api.pods():
        api.set_status("pvc", f"data-{name}", phase="Bound")
    larger = (*CHANGED, "persistence.size=1Ti")
    before = api.uids()
    api.follow(_expect_refusal(api, "size (100Gi) and class (fast)", *larger), "kubectl")
    _expect_refusal(api, "has 3 pods", *larger, "replicas=2")
    _upgrade_in_place(api, 3, *larger)
    expect(api.uids() == before, "larger volumes should restart no pod")
    templates = api.get("statefulset", "coracle")["spec"]["volumeClaimTemplates"]
    claims = api.get("pvc")["items"] + templates
    sizes = [claim["spec"]["resources"]["requests"]["storage"] for claim in claims]
    expect(sizes == ["1Ti"] * 4, f"the claims and their template have {sizes}")


def _repair(api: ApiServer) -> None:
    """Gives more memory to a pod that is down, and then to the others."""
    values = (*CHANGED, "persistence.size=1Ti", "resources.limits.memory=8Gi")
    api.set_ready("coracle-0", False)
    _expect_refusal(api, "updateStrategy.type=OnDelete", *values)
    _upgrade_in_place(api, 3, *values, "updateStrategy.type=OnDelete")
    before = api.uids()
    api.run("kubectl", "delete", "pod", "coracle-0")
    _roll(api, before, "coracle-0")
    expect("8Gi" in json.dumps(api.pods()["coracle-0"]), "the deleted pod has the old values")
    before = api.uids()
    api.upgrade(*values)
    _roll(api, before, "coracle-2", "coracle-1")


def _roll(api: ApiServer, before: dict[str, str], *order: str) -> None:
    for name in order:
        api.wait_for_replacement(name, before)
        before = api.uids()
        api.set_ready(name)


def _upgrade_in_place(api: ApiServer, count: int, *values: str) -> str:
    before = api.uids()
    notes = api.upgrade(*values)
    api.wait_for_pods(count)
    replaced = [name for name, uid in api.uids().items() if before.get(name, uid) != uid]
    expect(not replaced, f"{values} should restart no pod, but replaced {replaced}")
    return notes


def _set_all_ready(api: ApiServer) -> None:
    for name in api.pods():
        api.set_ready(name)


def _expect_refusal(api: ApiServer, text: str, *values: str) -> str:
    message = api.refusal(*values)
    expect(text in message, f"the refusal lacks `{text}`:\n{message}")
    return message


def _expect_evictions(api: ApiServer, count: int) -> None:
    def check() -> None:
        allowed = api.get("poddisruptionbudget", "coracle")["status"]["disruptionsAllowed"]
        expect(allowed == count, f"the budget allows {allowed} evictions, not {count}")

    retry(check, TIMEOUT)
