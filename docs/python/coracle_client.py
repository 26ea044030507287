"""A thread-safe Coracle client, to copy into your own program.

    client = Client(["127.0.0.1:7401", "127.0.0.1:7402"])
    client.put(b"user/42", b"Ada")
    client.get(b"user/42")
    client.increment(b"visits")
    client.push("mails", b"user/42")

Needs the packages in requirements.txt, and the stubs from `example.py --stubs DIR` on the module
path. For calls that have no method here, pass a request from kv.proto to `read` or `write`.
A streamed answer comes as a list, and must end within ATTEMPT_TIMEOUT. worker.py works off a queue.
"""

import contextlib
import os
import random
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import grpc
from google.rpc import error_details_pb2, status_pb2

from coracle.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc

# Timeouts in seconds: per attempt, and per call including retries.
ATTEMPT_TIMEOUT, CALL_TIMEOUT = 2.0, 20.0
# Further seconds for a take with an unknown outcome: a shard keeps its result for ten minutes.
TAKE_PATIENCE: float = 540.0
# Seconds for which calls prefer other nodes to one that gave no answer.
AVOID_TIME = 30.0
# Longest wait for a task that a node allows, in milliseconds.
WAIT_MS_MAX = 20_000
# The writes of QueueService.
QUEUE_WRITES = ("Push", "Take", "Extend", "Finish", "Fail")
# Reasons that a request id with another creation time can cure.
BAD_BIRTH = ("RETRY_WINDOW_PASSED", "CLOCK_OUT_OF_BOUND")
# Reasons of RESOURCE_EXHAUSTED that last until an operator acts or data is deleted.
LASTING = ("DISK_FULL", "QUOTA_EXCEEDED")
# The header without which a shard map shows only the ring "default".
RINGS = ("coracle-rings", "1")
OPTIONS = [
    # Every node's certificate has this name.
    ("grpc.default_authority", "node.coracle.internal"),
    # A BatchGet response holds up to 4 MiB of values.
    ("grpc.max_receive_message_length", 8 << 20),
    ("grpc.enable_http_proxy", 0),
    # Close the connection to a node that answers no pings.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.http2.max_pings_without_data", 0),
]

# A forked child that kept its parent's client ids would get the results of the parent's writes.
_clients: weakref.WeakSet["Client"] = weakref.WeakSet()
os.register_at_fork(after_in_child=lambda: [client.draw_id() for client in _clients])


class Failure(Exception):
    """A failed call, with the reason that the server reported.

    For a write, `outcome` is "not_applied", "applied" or "unknown". It covers all attempts, while
    `reason`, `metadata` and `retry_after`, the least wait in seconds, describe only the last.
    """

    def __init__(self, error: grpc.RpcError) -> None:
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

    def passes(self) -> bool:
        """Returns whether the failure is transient: a retry with the same id may succeed."""
        if self.code == grpc.StatusCode.RESOURCE_EXHAUSTED:
            # Without a reason, gRPC itself has refused a message as too large.
            return self.reason not in ("", *LASTING)
        return self.code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Client:
    """Connections to a cluster's nodes. Create one per program and share it between threads."""

    # Message types of the services, and the exception that calls raise.
    kv, cluster, Failure = kv_pb2, cluster_pb2, Failure

    def __init__(
        self, addresses: Sequence[str], credentials: grpc.ChannelCredentials | None = None
    ) -> None:
        """Connects with TLS if there are `credentials`, and otherwise in plain text."""
        if credentials is None:
            self.channels = [grpc.insecure_channel(it, OPTIONS) for it in addresses]
        else:
            self.channels = [grpc.secure_channel(it, credentials, OPTIONS) for it in addresses]
        self.headers = [("coracle-id-secret", secrets.token_hex(16))] if credentials else []
        self.avoid_until = [0.0] * len(addresses)
        self.nodes = [kv_pb2_grpc.KvServiceStub(channel) for channel in self.channels]
        self.queues = [kv_pb2_grpc.QueueServiceStub(channel) for channel in self.channels]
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
        self.open: set[int] = set()
        self.lock = threading.Lock()

    def now_ms(self) -> int:
        """Estimates the cluster's time, on which a request id's creation time is based."""
        return self.birth + int((time.monotonic() - self.birth_read) * 1000)

    def observe_time(self, server_time_ms: int) -> None:
        """Corrects the estimate. This machine's clock drifts, and stops during a suspend."""
        if server_time_ms:
            self.birth = server_time_ms - int((time.monotonic() - self.birth_read) * 1000)

    def close(self) -> None:
        for channel in self.channels:
            channel.close()

    def get(self, key: bytes, keyspace: str = "") -> bytes | None:
        """Returns the value, or None if the key does not exist."""
        answer = self.read("Get", kv_pb2.GetRequest(keyspace=keyspace, key=key))
        return answer.entry.value if answer.HasField("entry") else None

    def put(self, key: bytes, value: bytes, keyspace: str = "", ttl_ms: int = 0) -> int:
        """Writes a value; returns its version."""
        request = kv_pb2.PutRequest(keyspace=keyspace, key=key, value=value, ttl_ms=ttl_ms)
        return self.write("Put", request).version

    def delete(self, key: bytes, keyspace: str = "") -> None:
        self.write("Delete", kv_pb2.DeleteRequest(keyspace=keyspace, key=key))

    def increment(self, key: bytes, by: int = 1, keyspace: str = "") -> int:
        """Adds to a decimal counter; returns the new value."""
        increment = kv_pb2.IncrementKeepTtlOperation(by=by)
        operation = kv_pb2.Operation(key=key, increment_keep_ttl=increment)
        request = kv_pb2.WriteRequest(keyspace=keyspace, operations=[operation])
        return self.write("Write", request).results[0].counter

    def create_queue(self, queue: str) -> None:
        """Creates a queue unless it exists. The first queue of a cluster needs the role admin.

        With several rings, it refuses a new one: this client's queues are in the ring "default".
        """
        request, marker = cluster_pb2.GetMapRequest(), f"{queue}/created".encode()
        shard_map = self.call(self.clusters, "GetMap", request, headers=[RINGS]).map
        has_queues = any(keyspace.name == "queues" for keyspace in shard_map.keyspaces)
        if any(ring.id != 0 for ring in shard_map.rings):
            if has_queues and self.get(marker, "queues") is not None:
                return
            raise ValueError(
                f"the cluster has several rings, and none is named for the new queue {queue!r}: "
                f"run `coracle queue create {queue} -k default`, or for another ring, send "
                'requests with the keyspace "queues-RING"'
            )
        if not has_queues:
            rule = cluster_pb2.EntityRule(delimiter=ord("/"))
            create = cluster_pb2.CreateKeyspaceRequest(name="queues", entity_rule=rule)
            self.call(self.clusters, "CreateKeyspace", create)
        self.put(marker, b"", "queues")

    def push(self, queue: str, body: bytes, delay_ms: int = 0) -> str:
        """Adds a task; returns its id."""
        return self.write("Push", kv_pb2.PushRequest(queue=queue, body=body, delay_ms=delay_ms)).id

    def wait(self, queue: str, stop: threading.Event) -> None:
        """Returns once a take is worth trying, or `stop` is set. That take reports any failure."""
        request = kv_pb2.WaitRequest(queue=queue, wait_ms=WAIT_MS_MAX)
        send, timeout = self.queues[self.order(None)[0]].Wait, WAIT_MS_MAX / 1000 + ATTEMPT_TIMEOUT
        waiting = send.future(request, timeout=timeout, metadata=self.headers)
        while not stop.is_set():
            with contextlib.suppress(grpc.FutureTimeoutError):
                if waiting.exception(timeout=0.1):
                    time.sleep(random.uniform(0.5, 1.5))
                return
        waiting.cancel()

    def read(self, method: str, request: Any, first: int | None = None) -> Any:
        """Calls Get, BatchGet or Scan."""
        return self.call(self.nodes, method, request, first)

    def write(self, method: str, request: Any, first: int | None = None) -> Any:
        """Calls Put, Delete, Write, Commit, DeleteRange, Push, Take, Extend, Finish or Fail.

        Attempts that may apply share one request id, so the write is applied once.
        """
        if method == "DeleteRange" and not request.atomic:
            # The node gives each step an id, and the token makes a retry safe.
            return self.call(self.nodes, method, request, first)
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
            stubs = self.queues if method in QUEUE_WRITES else self.nodes
            return self.call(stubs, method, request, first, renew)
        finally:
            with self.lock:
                self.open.discard(request_id.sequence)

    def order(self, first: int | None) -> list[int]:
        """Returns the nodes to try: `first`, then the others at random, with avoided ones last."""
        count, now = len(self.channels), time.monotonic()
        nodes = random.sample(range(count), count)
        return sorted(nodes, key=lambda node: (node != first, self.avoid_until[node] > now))

    def call(
        self,
        stubs: Sequence[Any],
        method: str,
        request: Any,
        first: int | None = None,
        renew: Callable[[], None] | None = None,
        headers: Sequence[tuple[str, str]] = (),
    ) -> Any:
        """Calls node `first`, or a random node, and retries transient failures on another.

        `renew` gives the request a new id. `headers` are sent besides the client's own.
        """
        # A take that may wait needs that time on top of the usual limits.
        idle = min(getattr(request, "wait_ms", 0), WAIT_MS_MAX) / 1000
        deadline, attempt, nodes = time.monotonic() + idle + CALL_TIMEOUT, 0, self.order(first)
        # The outcome of the attempts so far. A later refusal does not undo an earlier attempt.
        outcome, metadata = "not_applied", [*self.headers, *headers]
        while True:
            node = nodes[attempt % len(nodes)]
            try:
                send = getattr(stubs[node], method)
                answer = send(request, timeout=idle + ATTEMPT_TIMEOUT, metadata=metadata)
                if method in ("Scan", "DeleteRange"):
                    pages = []
                    for page in answer:
                        pages.append(page)
                        # If the stream breaks now, a part of the range may be deleted.
                        outcome = "unknown"
                    return pages
                if hasattr(answer, "served"):
                    for served in answer.served[:1] if method == "Commit" else [answer.served]:
                        self.observe_time(served.server_time_ms)
                return answer
            except grpc.RpcError as error:
                failure = Failure(error)
                self.observe_time(int(failure.metadata.get("server_time_ms", 0)))
                if not failure.reason and failure.passes():
                    self.avoid_until[node] = time.monotonic() + AVOID_TIME
                # An abort is the stored result of the id, so it settles the earlier attempts too.
                is_aborted = failure.reason == "TRANSACTION_ABORTED"
                if is_aborted:
                    outcome = failure.outcome
                needs_id = is_aborted or failure.reason in BAD_BIRTH
                # After an attempt that may have been applied, a new id could apply the write twice.
                renews = renew and needs_id and outcome == "not_applied"
                if not renews and failure.outcome != "not_applied" and outcome != "applied":
                    outcome = failure.outcome
                failure.outcome = outcome
                attempt += 1
                wait = failure.retry_after + random.uniform(0, min(0.01 * 2**attempt, 1.0))
                # Only this id can fetch the tasks that a take may have got.
                patience = TAKE_PATIENCE if method == "Take" and outcome == "unknown" else 0
                is_late = time.monotonic() + wait > deadline + patience
                if not (renews or failure.passes()) or is_late:
                    raise failure from error
            time.sleep(wait)
            if renew and renews:
                renew()
