"""Scales the chart's pods with the real API server, StatefulSet controller and HPA controller."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import api_server
import autoscaler
import load
from api_server import TIMEOUT, ApiServer
from host import Failure, expect, install, retry, run, say, scratch_directory
from loopback_pods import LoopbackPods

VALUES = ("insecure=true", "autoscaling.enabled=true", "stopDelaySeconds=1")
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


def guard(chart: Path) -> None:
    """Expects that the HPA follows the metric, and that nothing else removes a pod."""
    wanted: list[int] = []

    def read() -> int:
        expect(wanted, "there is no controller")
        return wanted[-1]

    with (
        scratch_directory() as scratch,
        api_server.start(scratch, chart) as api,
        autoscaler.serving(api, read),
    ):
        api.upgrade(*VALUES)
        autoscaler.create_hpa(api)
        wanted.append(6)
        api.wait_for_pods(6)
        wanted.clear()
        before = api.uids()
        _expect_guarded(api)
        api.upgrade(*VALUES, "persistence.whenScaled=Delete")
        retry(lambda: _expect_hpa_fails(api), TIMEOUT)
        api.wait_for_pods(6)
        expect(api.uids() == before, "an upgrade or a missing metric has removed a pod")
        wanted.append(PODS_WITHIN_TOLERANCE)
        api.wait_for_pods(PODS_WITHIN_TOLERANCE)
        _expect_last_pod_stays(api)
        api.upgrade(*VALUES, "persistence.whenScaled=Delete")
        wanted.append(3)
        api.wait_for_pods(3)
        retry(lambda: expect(len(api.get("pvc")["items"]) == 3, "claims remain"), TIMEOUT)


def under_load(chart: Path, program: Path) -> None:
    """Goes from 3 to 6, 3 and 6 pods by `coracle scale to`, and expects no failed request."""
    install("curl")
    with scratch_directory() as scratch, api_server.start(scratch, chart) as api:
        pods = LoopbackPods(api, program)
        try:
            with autoscaler.serving(api, partial(_poll, api, pods)):
                _scale(api, pods)
        except (Failure, ChildProcessError) as error:
            raise Failure("\n".join([str(error), *pods.logs()])) from error
        finally:
            pods.close()


def _scale(api: ApiServer, pods: LoopbackPods) -> None:
    api.upgrade(*VALUES, *SMALL, "bootstrap=true")
    autoscaler.create_hpa(api)

    def are_ready() -> None:
        pods.follow()
        expect(len(pods.ready) == 3, f"only the pods {set(pods.ready)} are ready")

    retry(are_ready, TIMEOUT)
    # This also shortens the pause between shrinking and growing.
    retry(lambda: run(*pods.command("rebalance", "set", "--down-after", "30s")), TIMEOUT)
    with _load(pods):
        for size in SIZES:
            began = time.monotonic()
            # A new controller refuses until the nodes have reported their slots.
            retry(partial(run, *pods.command("scale", "to", str(size))), TIMEOUT)
            early: list[int] = []
            retry(partial(_expect_size, pods, size, early), STEP_SECONDS)
            expect(not early, f"the pods {early} were removed before their nodes were empty")
            say(f"  {size} pods hold the replicas after {time.monotonic() - began:.0f} s")
        _expect_guarded(api)
        retry(partial(_expect_capacity, pods), STEP_SECONDS)
        say(f"  the shards are split, and all pods lead, after {time.monotonic() - began:.0f} s")
    expect(len(api.get("pvc")["items"]) == max(SIZES), "a volume was deleted")


def _poll(api: ApiServer, pods: LoopbackPods) -> int:
    """Asks a ready pod what the ScaledObject says to."""
    [trigger] = api.get("scaledobject", "coracle")["spec"]["triggers"]
    ready = sorted(pods.ready)
    expect(ready, "no pod is ready")
    slot = ready[int(time.monotonic()) % len(ready)]
    url = urlsplit(trigger["metadata"]["url"])
    answer = json.loads(pods.get(slot, f"{url.path}?{url.query}"))
    return int(answer[trigger["metadata"]["valueLocation"]])


def _expect_size(pods: LoopbackPods, size: int, early: list[int]) -> None:
    """Expects `size` ready pods with replicas. Adds pods that left too soon to `early`."""
    removed = pods.follow()
    nodes = json.loads(run(*pods.command("node", "ls", "-o", "json")))["items"]
    slots = {f"{pods.address(slot)}:7400": slot for slot in range(max(SIZES))}
    holders = {slots[node["address"]] for node in nodes if node.get("replicas")}
    # A removed pod no longer reports its replicas.
    members = [node for node in nodes if node["recordedState"] != "decommissioned"]
    early.extend({slots[node["address"]] for node in members}.intersection(removed))
    time.sleep(1)
    state = f"the pods {set(pods.ready)} are ready, and {holders} have replicas: {nodes}"
    expect(early or holders == pods.ready == set(range(size)), f"{size} are wanted, but {state}")


def _expect_capacity(pods: LoopbackPods) -> None:
    """Expects that the shards have split for the last size, and that every node leads some."""
    time.sleep(2)
    shards = json.loads(run(*pods.command("shard", "ls", "-o", "json")))["items"]
    leaders = [shard["leader"] for shard in shards if shard["id"] != 0]
    is_spread = len({leader for leader in leaders if leader}) == SIZES[-1]
    is_split = len(leaders) >= SHARDS_PER_NODE * SIZES[-1]
    expect(is_split and is_spread, f"too few shards or leaders for the pods: {leaders}")


def _expect_guarded(api: ApiServer) -> None:
    """Tries each way to remove pods of a release that has grown since its first revision."""
    scale = ("kubectl", "scale", "statefulset/coracle")
    # A new policy takes a moment to apply.
    retry(lambda: _expect_denied(api, *scale, "--replicas=5", "--dry-run=server"), TIMEOUT)
    _expect_denied(api, *scale, "--replicas=0")
    _expect_denied(api, "kubectl", "patch", "sts/coracle", '--patch={"spec":{"replicas":null}}')
    _expect_denied(api, "helm", "rollback", "coracle", "1", "--force-conflicts")


def _expect_denied(api: ApiServer, *words: str) -> None:
    try:
        api.run(*words)
    except Failure as error:
        expect("coracle scale to" in str(error), f"the guard itself should refuse: {error}")
        return
    raise Failure(f"the guard allowed {words}")


def _expect_last_pod_stays(api: ApiServer) -> None:
    """Keeps a pod from being created, until the HPA asks for the number of those that exist."""
    # No pod is admitted without its account, which the next upgrade restores.
    api.run("kubectl", "delete", "serviceaccount/coracle", "pod/coracle-4")

    def is_kept() -> bool:
        return bool(api.get("sts", "coracle")["spec"]["replicas"] == PODS_WITHIN_TOLERANCE)

    def has_asked() -> None:
        status = json.dumps(api.get("hpa", "keda-hpa-coracle")["status"])
        expect("lacks pods" in status or not is_kept(), f"the HPA should ask for fewer: {status}")

    retry(has_asked, TIMEOUT)
    expect(is_kept(), "the HPA has removed the last pod because another one is missing")


def _expect_hpa_fails(api: ApiServer) -> None:
    status = json.dumps(api.get("hpa", "keda-hpa-coracle")["status"])
    expect("FailedGetExternalMetric" in status, f"the HPA should lack its metric: {status}")


@contextmanager
def _load(pods: LoopbackPods) -> Iterator[None]:
    """Runs one long-lived client and many short ones, and reads every write back."""
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        importing = pods.command("import", "-", "--format", "tsv")
        records = pool.submit(load.import_records, importing, stop)
        requests = pool.submit(_request, pods.command, stop)
        try:
            yield
        finally:
            stop.set()
        written, count = records.result(), requests.result()
    lines = run(*pods.command("export", "--prefix", "check/", "--format", "tsv")).splitlines()
    found = dict(line.split("\t") for line in lines)
    lost = [key for key, value in written.items() if found.get(key) != value]
    expect(written and count, "the load has not run")
    expect(not lost, f"{len(lost)} acknowledged writes are lost, such as {lost[:3]}")
    say(f"  {count} requests and {len(written)} imported records: 0 failed, 0 stale, 0 lost")


def _request(command: Callable[..., list[str]], stop: threading.Event) -> int:
    """Overwrites keys of all shards, expects to read each write, and counts the requests."""
    count = 0
    while not stop.wait(0.05):
        key = f"register/{count % 128}"
        run(*command("put", key, str(count)))
        found = run(*command("get", key)).strip()
        expect(found == str(count), f"{key} is {found} after a write of {count}")
        count += 2
    return count
