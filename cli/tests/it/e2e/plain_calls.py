"""Unary calls of a generated client to one address, without a retry policy: what a program behind a load balancer does.

    python plain_calls.py EXAMPLE_FOLDER HOST:PORT

Calls until its standard input ends. Prints how many were answered, and every failure.
"""

import importlib
import pathlib
import sys
import tempfile
import threading

import grpc

THREADS = 4

sys.path.insert(0, sys.argv[1])
example = importlib.import_module("example")
stubs = tempfile.TemporaryDirectory()
example.generate(pathlib.Path(stubs.name))
sys.path.insert(0, stubs.name)
kv = importlib.import_module("coracle.v1.kv_pb2")
kv_grpc = importlib.import_module("coracle.v1.kv_pb2_grpc")

over = threading.Event()
answered, failures = [0] * THREADS, []


def call(thread, node):
    while not over.is_set():
        key = f"plain/{thread}/{answered[thread] % 16}".encode()
        try:
            node.Put(kv.PutRequest(key=key, value=b"v"), timeout=5)
            node.Get(kv.GetRequest(key=key), timeout=5)
            answered[thread] += 1
        except grpc.RpcError as error:
            failures.append(f"{error.code()}: {error.details()}")


# Without a retry policy, gRPC repeats only calls that never reached a server. A call can be waiting
# inside the client when GOAWAY arrives, whatever the server does.
options = [("grpc.enable_http_proxy", 0)]
channel = grpc.insecure_channel(sys.argv[2], options)
node = kv_grpc.KvServiceStub(channel)
node.Get(kv.GetRequest(key=b"first"), timeout=20, wait_for_ready=True)
print("ready", flush=True)
threads = [threading.Thread(target=call, args=(thread, node)) for thread in range(THREADS)]
for thread in threads:
    thread.start()
sys.stdin.read()
over.set()
for thread in threads:
    thread.join()
print(sum(answered), "answered")
for failure in failures:
    print("failed", failure)
