"""Writes, reads and scans a key of the keyspace shop over TLS, once for each caller.

    python tls_calls.py EXAMPLE_FOLDER HOST:PORT CA_FILE,[CERTIFICATE_FILE],[TOKEN]...

Prints one line per caller: the number of its gRPC status code.
"""

import importlib
import pathlib
import secrets
import sys
import tempfile

import grpc

TIMEOUT_SECONDS = 30

sys.path.insert(0, sys.argv[1])
example = importlib.import_module("example")
stubs = tempfile.TemporaryDirectory()
example.generate(pathlib.Path(stubs.name))
sys.path.insert(0, stubs.name)
kv = importlib.import_module("coracle.v1.kv_pb2")
kv_grpc = importlib.import_module("coracle.v1.kv_pb2_grpc")


def credentials(ca_file, certificate_file, token):
    # One file holds both the key and the chain.
    own = pathlib.Path(certificate_file).read_bytes() if certificate_file else None
    tls = grpc.ssl_channel_credentials(pathlib.Path(ca_file).read_bytes(), own, own)
    if not token:
        return tls
    return grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token))


def call(node):
    key, value = b"python", secrets.token_bytes(8)
    node.Put(kv.PutRequest(keyspace="shop", key=key, value=value), timeout=TIMEOUT_SECONDS)
    got = node.Get(kv.GetRequest(keyspace="shop", key=key), timeout=TIMEOUT_SECONDS)
    example.expect("get", got.entry.value, value)
    pages = node.Scan(kv.ScanRequest(keyspace="shop", prefix=key), timeout=TIMEOUT_SECONDS)
    example.expect("scan", [item.entry.value for page in pages for item in page.entries], [value])


options = [("grpc.enable_http_proxy", 0)]
for caller in sys.argv[3:]:
    with grpc.secure_channel(sys.argv[2], credentials(*caller.split(",")), options) as channel:
        try:
            call(kv_grpc.KvServiceStub(channel))
            print(0)
        except grpc.RpcError as error:
            print(error.code().value[0])
            print(error.details(), file=sys.stderr)
