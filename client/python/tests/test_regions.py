"""Checks which of three real nodes, each in its own region, serves a client's reads."""

import contextlib
import re
from http.client import HTTPConnection

from conftest import DEADLINE_SECONDS, start_node
from coracle_kv import Client
from programs import until

REGIONS = ["fra", "ams", "lon"]
READS = 20
# On a busy machine, `init` measures a longer round trip than the default allows.
ROUND_TRIP = "--round-trip=200ms"


def fetch(node, path):
    """Returns a page of the node, or None while it is unavailable."""
    with contextlib.closing(HTTPConnection(node.http)) as http, contextlib.suppress(OSError):
        http.request("GET", path)
        response = http.getresponse()
        return response.read().decode() if response.status == 200 else None


def reads_served(node):
    match = re.search(r'\ncoracle_reads_total{served="any"} (\d+)\n', fetch(node, "/metrics"))
    return int(match[1]) if match else 0


def test_a_client_reads_from_the_replica_in_its_region(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        nodes = []
        for region in REGIONS:
            folder, join = tmp_path_factory.mktemp(region), [f"--join={n.peer}" for n in nodes[:1]]
            flags = ["--region", region, "--zone", f"{region}-a", ROUND_TRIP, *join]
            started = start_node(folder, *flags)
            nodes.append(stack.enter_context(started)[0])
        nodes[0].run("init", "--nodes=3", "--shards=1", "--regions=fra,ams,lon", "--voters=3")
        until(lambda: all(fetch(node, "/readyz") is not None for node in nodes))
        # A busy machine must not make the client try a second replica.
        patient = dict.fromkeys(["timeout", "attempt_timeout", "connect_timeout"], DEADLINE_SECONDS)
        for region in REGIONS:
            before = [reads_served(node) for node in nodes]
            with Client(nodes[0].seeds, region=region, hedge_reads=False, **patient) as kv:
                for _ in range(READS):
                    assert kv.get("absent", consistency="any") is None
            served = [reads_served(node) - was for node, was in zip(nodes, before, strict=True)]
            assert served == [READS if each == region else 0 for each in REGIONS], region
