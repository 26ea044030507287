"""Scales the chart's pods with the HPA controller, and tries to get around the chart's guard."""

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import autoscaler
import kubernetes
import load
from check_chart import CLIENT
from host import expect, say
from kubernetes import Kubernetes, Subject, poll

VALUES = ("insecure=true", "autoscaling.enabled=true", "antiAffinity=soft")
# Six nodes share one machine.
SMALL = (
    "config.storage.memory_budget=128MiB",
    "config.storage.disk_reserve_bytes=64MiB",
    "config.storage.log_segment_bytes=4MiB",
)
SIZES = (6, 3, 6)
# Shards that the cluster makes for each of six nodes.
SHARDS_PER_NODE = 2
# An HPA ignores changes of up to 10 %, its default tolerance. One missing pod of 12 is below that.
PODS_WITHIN_TOLERANCE = 12

# Limits one change of size, with all its moves.
STEP_SECONDS = 600


def guard(subject: Subject) -> None:
    """Expects that the HPA follows the metric, and that nothing else removes a pod."""
    wanted: list[int] = []

    def read() -> int:
        expect(wanted, "there is no controller")
        return wanted[-1]

    # Without a machine, no pod starts.
    with kubernetes.start(subject, machines=0) as kube, autoscaler.serving(kube, read):
        kube.upgrade(*VALUES)
        autoscaler.create_hpa(kube)
        wanted.append(6)
        kube.wait_for_pods(6)
        wanted.clear()
        before = kube.uids()
        _expect_guarded(kube)
        kube.upgrade(*VALUES, "persistence.whenScaled=Delete")
        poll(lambda: _expect_hpa_fails(kube))
        kube.wait_for_pods(6)
        expect(kube.uids() == before, "an upgrade or a missing metric has removed a pod")
        wanted.append(PODS_WITHIN_TOLERANCE)
        kube.wait_for_pods(PODS_WITHIN_TOLERANCE)
        _expect_last_pod_stays(kube)
        kube.upgrade(*VALUES, "persistence.whenScaled=Delete")
        wanted.append(3)
        kube.wait_for_pods(3)
        poll(lambda: expect(len(kube.get("pvc")["items"]) == 3, "claims remain"))


def under_load(subject: Subject) -> None:
    """Goes from 3 to 6, 3 and 6 pods by `coracle scale to`, and expects no failed request."""
    with (
        kubernetes.start(subject, machines=1) as kube,
        autoscaler.serving(kube, partial(_ask_cluster, kube)),
    ):
        kube.upgrade(*VALUES, *SMALL, "bootstrap=true")
        autoscaler.create_hpa(kube)
        kube.wait_for_rollout()
        # This also shortens the pause between shrinking and growing.
        poll(lambda: kube.run(*CLIENT, "rebalance", "set", "--down-after", "30s"))
        with _load(kube):
            _scale(kube)
        expect(len(kube.get("pvc")["items"]) == max(SIZES), "a volume was deleted")


def _scale(kube: Kubernetes) -> None:
    for size in SIZES:
        began = time.monotonic()
        # A new controller refuses until the nodes have reported their slots.
        poll(partial(kube.run, *CLIENT, "scale", "to", str(size)))
        early: list[str] = []
        poll(partial(_expect_size, kube, size, early), STEP_SECONDS)
        expect(not early, f"the pods {early} were removed before their nodes were empty")
        say(f"  {size} pods hold the replicas after {time.monotonic() - began:.0f} s")
    _expect_guarded(kube)
    poll(partial(_expect_capacity, kube), STEP_SECONDS)
    say(f"  the shards are split, and all pods lead, after {time.monotonic() - began:.0f} s")


def _ask_cluster(kube: Kubernetes) -> int:
    """Requests what the ScaledObject says to."""
    [trigger] = kube.get("scaledobject", "coracle")["spec"]["triggers"]
    answer = json.loads(kube.curl(trigger["metadata"]["url"]))
    return int(answer[trigger["metadata"]["valueLocation"]])


def _expect_size(kube: Kubernetes, size: int, early: list[str]) -> None:
    """Expects `size` ready pods with replicas. Adds pods that left too soon to `early`."""
    removed = {f"coracle-{slot}" for slot in range(size, max(SIZES))} - kube.uids().keys()
    nodes = json.loads(kube.run(*CLIENT, "node", "ls", "-o", "json"))["items"]
    holders = {_pod_of(node) for node in nodes if node.get("replicas")}
    # A removed pod no longer reports its replicas.
    members = [node for node in nodes if node["recordedState"] != "decommissioned"]
    early.extend(removed.intersection(map(_pod_of, members)))
    ready, wanted = kube.ready(), {f"coracle-{slot}" for slot in range(size)}
    state = f"the pods {ready} are ready, and {holders} have replicas: {nodes}"
    is_reached = holders == ready == set(kube.pods()) == wanted
    expect(early or is_reached, f"{size} are wanted, but {state}")


def _pod_of(node: kubernetes.Object) -> str:
    return str(node["address"]).partition(".")[0]


def _expect_capacity(kube: Kubernetes) -> None:
    """Expects that the shards have split for the last size, and that every node leads some."""
    shards = json.loads(kube.run(*CLIENT, "shard", "ls", "-o", "json"))["items"]
    leaders = [shard["leader"] for shard in shards if shard["id"] != 0]
    is_spread = len({leader for leader in leaders if leader}) == SIZES[-1]
    is_split = len(leaders) >= SHARDS_PER_NODE * SIZES[-1]
    expect(is_split and is_spread, f"too few shards or leaders for the pods: {leaders}")


def _expect_guarded(kube: Kubernetes) -> None:
    """Tries each way to remove pods of a release that has grown since its first revision."""
    scale = ("kubectl", "scale", "statefulset/coracle")
    # A new policy takes a moment to apply.
    poll(lambda: _expect_denied(kube, *scale, "--replicas=5", "--dry-run=server"))
    _expect_denied(kube, *scale, "--replicas=0")
    _expect_denied(kube, "kubectl", "patch", "sts/coracle", '--patch={"spec":{"replicas":null}}')
    _expect_denied(kube, "helm", "rollback", "coracle", "1", "--force-conflicts")


def _expect_denied(kube: Kubernetes, *words: str) -> None:
    answer = kube.failure(*words)
    expect("coracle scale to" in answer, f"the guard itself should refuse: {answer}")


def _expect_last_pod_stays(kube: Kubernetes) -> None:
    """Keeps a pod from being created, until the HPA asks for the number of those that exist."""
    # No pod is admitted without its account, which the next upgrade restores.
    kube.run("kubectl", "delete", "serviceaccount/coracle", "pod/coracle-4")

    def is_kept() -> bool:
        return bool(kube.get("sts", "coracle")["spec"]["replicas"] == PODS_WITHIN_TOLERANCE)

    def has_asked() -> None:
        status = json.dumps(kube.get("hpa", "keda-hpa-coracle")["status"])
        expect("lacks pods" in status or not is_kept(), f"the HPA should ask for fewer: {status}")

    poll(has_asked)
    expect(is_kept(), "the HPA has removed the last pod because another one is missing")


def _expect_hpa_fails(kube: Kubernetes) -> None:
    status = json.dumps(kube.get("hpa", "keda-hpa-coracle")["status"])
    expect("FailedGetExternalMetric" in status, f"the HPA should lack its metric: {status}")


@contextmanager
def _load(kube: Kubernetes) -> Iterator[None]:
    """Runs one long-lived client and many short ones, and reads every write back."""
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        importing = kube.command(*CLIENT, "import", "-", "--format", "tsv")
        records = pool.submit(load.import_records, importing, stop)
        requests = pool.submit(_request, kube, stop)
        try:
            yield
        finally:
            stop.set()
        written, count = records.result(), requests.result()
    lines = kube.run(*CLIENT, "export", "--prefix", "check/", "--format", "tsv").splitlines()
    found = dict(line.split("\t") for line in lines)
    lost = [key for key, value in written.items() if found.get(key) != value]
    expect(written and count, "the load has not run")
    expect(not lost, f"{len(lost)} acknowledged writes are lost, such as {lost[:3]}")
    say(f"  {count} requests and {len(written)} imported records: 0 failed, 0 stale, 0 lost")


def _request(kube: Kubernetes, stop: threading.Event) -> int:
    """Overwrites keys of all shards, expects to read each write, and counts the requests."""
    count = 0
    while not stop.wait(0.05):
        key = f"register/{count % 128}"
        kube.run(*CLIENT, "put", key, str(count))
        found = kube.run(*CLIENT, "get", key).strip()
        expect(found == str(count), f"{key} is {found} after a write of {count}")
        count += 2
    return count
