"""A thread-safe Coracle client, to copy into your own program.

    client = Client(["127.0.0.1:7401", "127.0.0.1:7402"])
    client.put(b"user/42", b"Ada")
    client.get(b"user/42")
    client.increment(b"visits")

Needs the packages in requirements.txt, and the stubs from `example.py --stubs DIR` on the module
path. For calls that have no method here, pass a request from kv.proto to `read` or `write`.
"""

import os
import random
import secrets
import threading
import time
import weakref

import grpc
from google.rpc import error_details_pb2, status_pb2

from coracle.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc

# Timeouts in seconds: per attempt, and per call including retries.
ATTEMPT_TIMEOUT, CALL_TIMEOUT = 2.0, 20.0
# Reasons that a request id with another creation time can cure.
BAD_BIRTH = ("RETRY_WINDOW_PASSED", "CLOCK_OUT_OF_BOUND")
# Reasons of RESOURCE_EXHAUSTED that last until an operator acts or data is deleted.
LASTING = ("DISK_FULL", "QUOTA_EXCEEDED")

# A forked child that kept its parent's client ids would get the results of the parent's writes.
_clients = weakref.WeakSet()
os.register_at_fork(after_in_child=lambda: [client.draw_id() for client in _clients])


class Failure(Exception):
    """A failed call, with the reason that the server reported.

    For a write, `outcome` is "not_applied", "applied" or "unknown". It covers all attempts, while
    `reason`, `metadata` and `retry_after`, the least wait in seconds, describe only the last.
    """

    def __init__(self, error):
        super().__init__(error.details())
        self.code = error.code()
        self.reason, self.metadata, self.retry_after = "", {}, 0.0
        for key, value in error.trailing_metadata() or ():
            if key == "grpc-status-details-bin":
                for detail in status_pb2.Status.FromString(value).details:
                    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
                    if detail.Unpack(info) and info.domain == "coracle":
                        self.reason, self.metadata = info.reason, dict(info.metadata)
                    elif detail.Unpack(retry):
                        self.retry_after = retry.retry_delay.ToMilliseconds() / 1000
        self.outcome = self.metadata.get("outcome", "unknown")

    def passes(self):
        """Returns whether the failure is transient: a retry with the same id may succeed."""
        if self.code == grpc.StatusCode.RESOURCE_EXHAUSTED:
            # Without a reason, gRPC itself has refused a message as too large.
            return self.reason not in ("", *LASTING)
        return self.code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Client:
    """Connections to a cluster's nodes. Create one per program and share it between threads."""

    # Message types of KvService and ClusterService, and the exception that calls raise.
    kv, cluster, Failure = kv_pb2, cluster_pb2, Failure

    def __init__(self, addresses):
        # A BatchGet response holds up to 4 MiB of values. Connect directly, without an HTTP proxy.
        options = [("grpc.max_receive_message_length", 8 << 20), ("grpc.enable_http_proxy", 0)]
        self.channels = [grpc.insecure_channel(address, options) for address in addresses]
        self.nodes = [kv_pb2_grpc.KvServiceStub(channel) for channel in self.channels]
        self.clusters = [cluster_pb2_grpc.ClusterServiceStub(channel) for channel in self.channels]
        self.draw_id()
        _clients.add(self)
        # The cluster's time in milliseconds was `birth` when this machine's was `birth_read`.
        self.birth, self.birth_read = 0, time.monotonic()
        shard_map = self.call(self.clusters, "GetMap", cluster_pb2.GetMapRequest()).map
        self.observe_time(shard_map.server_time_ms)

    def draw_id(self) -> None:
        """Starts a new series of request ids: a random client id, and a number for each write."""
        self.id, self.sequence = secrets.randbits(63) + 1, 0
        # Unanswered sequence numbers. The lowest is the client watermark: the cluster may drop
        # results below it.
        self.open, self.lock = set(), threading.Lock()

    def now_ms(self) -> int:
        """Estimates the cluster's time, on which a request id's creation time is based."""
        return self.birth + int((time.monotonic() - self.birth_read) * 1000)

    def observe_time(self, server_time_ms: int) -> None:
        """Corrects the estimate. This machine's clock drifts, and stops during a suspend."""
        if server_time_ms:
            self.birth = server_time_ms - int((time.monotonic() - self.birth_read) * 1000)

    def close(self):
        for channel in self.channels:
            channel.close()

    def get(self, key, keyspace=""):
        """Returns the value, or None if the key does not exist."""
        answer = self.read("Get", kv_pb2.GetRequest(keyspace=keyspace, key=key))
        return answer.entry.value if answer.HasField("entry") else None

    def put(self, key, value, keyspace="", ttl_ms=0):
        """Writes a value; returns its version."""
        request = kv_pb2.PutRequest(keyspace=keyspace, key=key, value=value, ttl_ms=ttl_ms)
        return self.write("Put", request).version

    def delete(self, key, keyspace=""):
        self.write("Delete", kv_pb2.DeleteRequest(keyspace=keyspace, key=key))

    def increment(self, key, by=1, keyspace=""):
        """Adds to a decimal counter; returns the new value."""
        operation = kv_pb2.Operation(key=key, increment=kv_pb2.IncrementOperation(by=by))
        request = kv_pb2.WriteRequest(keyspace=keyspace, operations=[operation])
        return self.write("Write", request).results[0].counter

    def read(self, method, request, first=None):
        """Calls a read-only method of KvService."""
        return self.call(self.nodes, method, request, first)

    def write(self, method, request, first=None):
        """Sends a write. Attempts that may apply share one request id, so it is applied once."""
        request_id = request.request_id

        def renew() -> None:
            with self.lock:
                self.open.discard(request_id.sequence)
                self.sequence += 1
                self.open.add(self.sequence)
                request_id.client, request_id.sequence = self.id, self.sequence
                request_id.birth, request_id.lowest_unanswered = self.now_ms(), min(self.open)

        request_id.Clear()
        renew()
        try:
            return self.call(self.nodes, method, request, first, renew)
        finally:
            with self.lock:
                self.open.discard(request_id.sequence)

    def call(self, stubs, method, request, first=None, renew=None):
        """Calls node `first`, or a random node, and retries transient failures on the next.

        `renew` gives the request a new id.
        """
        deadline, attempt = time.monotonic() + CALL_TIMEOUT, 0
        first = random.randrange(len(stubs)) if first is None else first
        # The outcome of the attempts so far. A later refusal does not undo an earlier attempt.
        outcome = "not_applied"
        while True:
            stub = stubs[(first + attempt) % len(stubs)]
            try:
                answer = getattr(stub, method)(request, timeout=ATTEMPT_TIMEOUT)
                if hasattr(answer, "served"):
                    self.observe_time(answer.served.server_time_ms)
                return list(answer) if method == "Scan" else answer
            except grpc.RpcError as error:
                failure = Failure(error)
                self.observe_time(int(failure.metadata.get("server_time_ms", 0)))
                # After an attempt that may have been applied, a new id could apply the write twice.
                renews = renew and failure.reason in BAD_BIRTH and outcome == "not_applied"
                if not renews and failure.outcome != "not_applied" and outcome != "applied":
                    outcome = failure.outcome
                failure.outcome = outcome
                attempt += 1
                wait = failure.retry_after + random.uniform(0, min(0.01 * 2**attempt, 1.0))
                if not (renews or failure.passes()) or time.monotonic() + wait > deadline:
                    raise failure from error
            time.sleep(wait)
            if renews:
                renew()
