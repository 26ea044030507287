"""Stands in for KEDA: turns a ScaledObject into an HPA, and serves the HPA's external metric.

The HPA controller and the API server's proxy to the metric are the real ones.
"""

import ctypes
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from host import Failure, expect
from kubernetes import NAMESPACE, Kubernetes, Object, poll

GROUP, VERSION = "external.metrics.k8s.io", "v1beta1"
METRIC = "s0-metric-api-wanted"

# Replaces the chart's longer window, so that a check does not wait for it.
WINDOW_SECONDS_MAX = 3


@contextmanager
def serving(kube: Kubernetes, read: Callable[[], int]) -> Iterator[None]:
    """Serves what `read` returns as the metric, or an error if it fails."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, answer = _answer(self.path.partition("?")[0], read)
            body = json.dumps(answer).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(kube.scratch / "api.crt", kube.scratch / "api.key")
    with ThreadPoolExecutor() as thread:
        server = thread.submit(_listen_on_hub, kube, Handler).result()
    with server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            _register(kube, server.server_port)
            yield
        finally:
            server.shutdown()


def create_hpa(kube: Kubernetes) -> None:
    """Creates the HPA that KEDA would for the release's ScaledObject."""
    scaled = kube.get("scaledobject", "coracle")["spec"]
    [trigger] = scaled["triggers"]
    behavior = scaled["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    for rules in behavior.values():
        window = rules["stabilizationWindowSeconds"]
        rules["stabilizationWindowSeconds"] = min(window, WINDOW_SECONDS_MAX)
    target = {"type": trigger["metricType"], "averageValue": trigger["metadata"]["targetValue"]}
    spec = {
        "scaleTargetRef": scaled["scaleTargetRef"],
        "minReplicas": scaled["minReplicaCount"],
        "maxReplicas": scaled["maxReplicaCount"],
        "behavior": behavior,
        "metrics": [
            {"type": "External", "external": {"metric": {"name": METRIC}, "target": target}}
        ],
    }
    kube.create("autoscaling/v2", "HorizontalPodAutoscaler", "keda-hpa-coracle", spec=spec)


def _listen_on_hub(kube: Kubernetes, handler: type[BaseHTTPRequestHandler]) -> ThreadingHTTPServer:
    """Moves the calling thread into the API server's network for good, and listens there."""
    with (kube.namespaces / "net").open() as network:
        expect(ctypes.CDLL(None).setns(network.fileno(), 0) == 0, "cannot enter the hub's network")
    return ThreadingHTTPServer(("127.0.0.1", 0), handler)


def _register(kube: Kubernetes, port: int) -> None:
    kube.define("keda.sh", "v1alpha1", "ScaledObject")
    # Only this kind of Service may lead to loopback.
    loopback = {"type": "ExternalName", "externalName": "127.0.0.1"}
    kube.create("v1", "Service", "metrics", spec=loopback)
    spec = {
        "group": GROUP,
        "version": VERSION,
        "service": {"namespace": NAMESPACE, "name": "metrics", "port": port},
        "insecureSkipTLSVerify": True,
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
    }
    kube.create("apiregistration.k8s.io/v1", "APIService", f"{VERSION}.{GROUP}", spec=spec)
    poll(lambda: kube.run("kubectl", "get", f"--raw=/apis/{GROUP}/{VERSION}"))


def _answer(path: str, read: Callable[[], int]) -> tuple[int, Object]:
    version = f"{GROUP}/{VERSION}"
    if path == f"/apis/{version}":
        listed = [{"name": METRIC, "namespaced": True, "kind": "ExternalMetricValueList"}]
        head = {"apiVersion": "v1", "kind": "APIResourceList"}
        return 200, {**head, "groupVersion": version, "resources": listed}
    if path != f"/apis/{version}/namespaces/{NAMESPACE}/{METRIC}":
        return 404, {}
    try:
        value = read()
    except Failure as error:
        return 500, {"apiVersion": "v1", "kind": "Status", "code": 500, "message": str(error)}
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    item = {"metricName": METRIC, "timestamp": now, "value": str(value)}
    return 200, {"apiVersion": version, "kind": "ExternalMetricValueList", "items": [item]}
