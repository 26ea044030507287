"""Runs three nodes and a collector for `coracle-jepsen traces`, and checks the span trees.

Usage: traces.py MODE CORACLE HARNESS. The second node exports over gRPC, the others over HTTP.
"""

import asyncio
import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
from coracle_kv import AsyncClient, Client, CoracleError, Put
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

DEADLINE = 60
KEY, VALUE = "secret-key", "secret-value"
# A PutRequest with that key and value.
PUT = b"\x12\x0asecret-key\x1a\x0csecret-value"
NODE_SCRIPT = Path(__file__).parents[2] / "node/test/traces.js"
ATTRIBUTES = {"db.system.name": "coracle", "db.namespace": "default", "db.operation.name": "put"}

# Longer than a node waits for an export, and too long for a put that does not wait for one.
HANG_SECONDS, PUT_SECONDS = 12, 5

exports = []
answering = threading.Event()
own_spans = InMemorySpanExporter()


class HttpCollector(BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/traces", self.path
        body = self.rfile.read(int(self.headers["content-length"]))
        exports.append(trace_service_pb2.ExportTraceServiceRequest.FromString(body))
        answering.wait(DEADLINE)
        # A node may have given up meanwhile.
        with contextlib.suppress(OSError):
            self.send_response(200)
            self.end_headers()

    def log_message(self, *_):
        pass


class GrpcCollector(trace_service_pb2_grpc.TraceServiceServicer):
    def Export(self, request, context):
        exports.append(request)
        answering.wait(DEADLINE)
        return trace_service_pb2.ExportTraceServiceResponse()


def received():
    """Yields each span with the number of its process."""
    for export in exports.copy():
        for group in export.resource_spans:
            names = {it.key: it.value.string_value for it in group.resource.attributes}
            for scope in group.scope_spans:
                yield from ((int(names["service.instance.id"]), span) for span in scope.spans)


def tree(trace_id, span_id):
    parent = (trace_id, span_id)
    below = [it for _, it in received() if (it.trace_id.hex(), it.parent_span_id.hex()) == parent]
    named = (f"{it.name}({tree(trace_id, it.span_id.hex())})".replace("()", "") for it in below)
    return " ".join(sorted(named))


def expect(what, ids, replicas, also=""):
    """Waits until the tree below a span has a write on that many replicas."""
    work = " ".join(["apply"] * replicas + ["log sync"] * replicas)
    until = time.monotonic() + DEADLINE
    while f"queue replicate({work})" not in (found := tree(*ids)) or also not in found:
        assert time.monotonic() < until, f"{what}: the tree is {found!r}"
        time.sleep(0.05)
    print(f"{what}: {found}", flush=True)


def new_parent():
    ids = (os.urandom(16).hex(), os.urandom(8).hex())
    return ids, f"00-{ids[0]}-{ids[1]}-01"


def last_span():
    span = own_spans.get_finished_spans()[-1]
    return span, (f"{span.context.trace_id:032x}", f"{span.context.span_id:016x}")


def plain_put(address):
    until = time.monotonic() + DEADLINE
    while True:
        ids, header = new_parent()
        try:
            with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
                put = channel.unary_unary("/coracle.v1.KvService/Put")
                put(PUT, timeout=DEADLINE, metadata=[("traceparent", header)])
            return ids
        except grpc.RpcError as error:
            assert time.monotonic() < until, error
            time.sleep(0.1)


async def put_with_asyncio(seeds):
    async with AsyncClient(seeds) as client:
        await client.put(KEY, VALUE)


def check_clients(client, addresses, harness):
    """Puts from every language while only `addresses` run. Returns the leader's process."""
    seeds, replicas = ",".join(addresses), len(addresses)
    # This first put spans the failover.
    for name, put in [
        ("Python", lambda: client.put(KEY, VALUE)),
        ("asyncio", lambda: asyncio.run(put_with_asyncio(seeds))),
    ]:
        put()
        span, ids = last_span()
        assert (span.name, span.kind) == ("put default", trace.SpanKind.CLIENT), span.name
        assert dict(span.attributes) == ATTRIBUTES, span.attributes
        expect(name, ids, replicas, "coracle put(")

    [span] = json.loads(subprocess.check_output(["node", NODE_SCRIPT, seeds], timeout=DEADLINE))
    assert (span["name"], span["attributes"]) == ("put default", ATTRIBUTES), span
    expect("Node.js", (span["traceId"], span["spanId"]), replicas, "coracle put(")

    ids, header = new_parent()
    subprocess.run([harness, "traces", "--put", seeds, header], check=True, timeout=DEADLINE)
    expect("Rust", ids, replicas, "coracle put(")

    puts = [Put(f"{KEY}-{number}", VALUE) for number in range(16)]
    client.batch(puts)
    expect("batch over both shards", last_span()[1], replicas, "coracle step(")
    # Two of any three keys share a shard, and their batch has no steps.
    trees = []
    for pair in itertools.combinations(puts[:3], 2):
        client.batch(list(pair))
        expect("batch of two keys", last_span()[1], replicas, "coracle commit(")
        trees.append(tree(*last_span()[1]))
    assert any("coracle step" not in it for it in trees), trees

    for address in addresses:
        ids = plain_put(address)
        expect(f"gRPC to {address}", ids, replicas, "coracle put(")
    spans = ((at, it) for at, it in received() if it.trace_id.hex() == ids[0])
    return next(at for at, it in spans if it.name == "replicate")


def check_hanging_collector(client):
    """Sampled puts go on while no export is answered, and their spans arrive again afterwards."""
    answering.clear()
    until, slowest = time.monotonic() + HANG_SECONDS, 0
    while (began := time.monotonic()) < until:
        client.put(KEY, VALUE)
        slowest = max(slowest, time.monotonic() - began)
        time.sleep(0.2)
    answering.set()
    assert slowest < PUT_SECONDS, f"a put took {slowest:.1f} s while the collector hung"
    client.put(KEY, VALUE)
    expect("after the collector hung", last_span()[1], 2, "coracle put(")


def check_fields():
    """The exporter declares its messages itself, and a wrong tag would decode as an unknown field."""
    for export in exports.copy():
        known = type(export).FromString(export.SerializeToString())
        known.DiscardUnknownFields()
        assert known.ByteSize() == export.ByteSize(), f"an unknown field in {export}"
        assert export.resource_spans[0].scope_spans[0].scope.name == "coracle", export
    for _, span in received():
        attributes = {it.key: it.value for it in span.attributes}
        is_request = span.name.startswith("coracle ")
        assert span.kind == (span.SPAN_KIND_SERVER if is_request else span.SPAN_KIND_INTERNAL), span
        assert attributes["coracle.node"].int_value > 0, span
        assert (span.status.code == span.status.STATUS_CODE_ERROR) == ("error.type" in attributes)
        assert 0 <= time.time_ns() - span.start_time_unix_nano < 3_600e9, span
        assert span.end_time_unix_nano >= span.start_time_unix_nano, span


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{it.getsockname()[1]}" for it in bound]


def start_nodes(stack, program, http_port, grpc_port):
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    free, nodes = free_addresses(9), []
    clients, peers, https = free[:3], free[3:6], free[6:]
    base = {name: it for name, it in os.environ.items() if not name.startswith(("OTEL", "CORACLE"))}
    for at in range(3):
        port = grpc_port if at == 1 else http_port
        env = base | {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
            "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc" if at == 1 else "http/protobuf",
            "OTEL_RESOURCE_ATTRIBUTES": f"service.instance.id={at}",
        }
        command = [program, "server", "--data-dir", directory / str(at), "--join", peers[0]]
        command += ["--listen", clients[at], "--peer-listen", peers[at]]
        command += ["--http-listen", https[at]]
        nodes.append(subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL))
        stack.callback(nodes[-1].wait)
        stack.callback(nodes[-1].kill)
    init = [program, "init", "--nodes", "3", "--shards", "2", "--endpoints", clients[0]]
    until = time.monotonic() + DEADLINE
    while subprocess.run(init, env=base, stdout=subprocess.DEVNULL, check=False).returncode:
        assert time.monotonic() < until, "the cluster did not start"
        time.sleep(0.2)
    return nodes, clients


def main(program, harness):
    answering.set()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(own_spans))
    trace.set_tracer_provider(provider)
    with contextlib.ExitStack() as stack:
        http = ThreadingHTTPServer(("127.0.0.1", 0), HttpCollector)
        threading.Thread(target=http.serve_forever, daemon=True).start()
        server = grpc.server(ThreadPoolExecutor(2))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(GrpcCollector(), server)
        grpc_port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(server.stop, None)
        nodes, addresses = start_nodes(stack, program, http.server_port, grpc_port)
        for address in addresses:
            plain_put(address)
        client = stack.enter_context(Client(addresses, timeout=DEADLINE))

        leader = check_clients(client, addresses, harness)
        nodes[leader].kill()
        nodes[leader].wait()
        print(f"killed the leader at {addresses.pop(leader)}", flush=True)
        check_clients(client, addresses, harness)
        check_hanging_collector(client)

        with contextlib.suppress(CoracleError):
            client.increment(KEY)
        failed = last_span()[0]
        assert "error.type" in failed.attributes, "the value is no counter"
        until = time.monotonic() + DEADLINE
        while not any(it.trace_id.hex() == last_span()[1][0] for _, it in received()):
            assert time.monotonic() < until, "the failed request has no span on a node"
            time.sleep(0.05)
    texts = [str(it) for it in exports] + [it.to_json() for it in own_spans.get_finished_spans()]
    assert not any("secret" in text for text in texts), "a span quotes a key or a value"
    check_fields()
    print("ok: all trees are whole, and no span has a key or a value")


if __name__ == "__main__":
    main(*sys.argv[2:])
