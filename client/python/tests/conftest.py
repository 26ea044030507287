"""Starts real nodes from the program that `$CORACLE_PROGRAM` names."""

import asyncio
import contextlib
import itertools
import os
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from coracle_kv import AsyncClient, Client

# An installed package registers the plugin under the same name; a checkout has no entry point.
pytest_plugins = ["coracle_kv.pytest_plugin"]

# Limits each wait for a node, generously: the machine may be busy.
DEADLINE_SECONDS = 120

# A node chooses its ports and logs them, so that no other process can take them first.
ANY_PORT = "127.0.0.1:0"
LISTENING = re.compile(r'"client":"(.*?)","peer":"(.*?)","http":"(.*?)"')

NAMES = (f"feed-{number}" for number in itertools.count())


@dataclass
class Server:
    """A node on loopback. `folder` holds its data, log and certificates."""

    seeds: str
    peer: str
    http: str
    folder: Path
    credentials: Path | None = None

    def command(self, *arguments: object) -> list[str]:
        program = os.environ.get("CORACLE_PROGRAM")
        if not program:
            pytest.fail("set CORACLE_PROGRAM to the path of the coracle program", pytrace=False)
        return [os.path.abspath(program), *map(str, arguments)]

    def environment(self) -> dict[str, str]:
        """Returns variables that point commands at this node, whatever the user's context."""
        env = {name: text for name, text in os.environ.items() if not name.startswith("CORACLE_")}
        env |= {"CORACLE_ENDPOINTS": self.seeds, "XDG_CONFIG_HOME": str(self.folder)}
        return env | ({"CORACLE_CREDENTIALS": str(self.credentials)} if self.credentials else {})

    def run(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs `coracle ARGUMENTS` in the folder, with every role."""
        done = subprocess.run(
            self.command(*arguments),
            cwd=self.folder,
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        assert not check or done.returncode == 0, done.stderr
        return done


@contextlib.contextmanager
def start_node(
    folder: Path, *flags: str, secured: bool = False
) -> Iterator[tuple[Server, subprocess.Popen[bytes]]]:
    """Starts a node with further flags of `coracle server`, and does not initialize it."""
    node, log = Server(ANY_PORT, ANY_PORT, ANY_PORT, folder), folder / "node.log"
    arguments = ["server", "--data-dir", folder / "data", "--log-format=json", *flags]
    arguments += [f"--{flag}={ANY_PORT}" for flag in ["listen", "peer-listen", "http-listen"]]
    if secured:
        node.run("cert", "new", "127.0.0.1")
        node.credentials = folder / "node.pem"
        arguments += ["--credentials", node.credentials]
    env = {name: text for name, text in node.environment().items() if "CORACLE_" not in name}
    with log.open("w") as output:
        process = subprocess.Popen(node.command(*arguments), env=env, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not (found := LISTENING.search(log.read_text())):
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.02)
        node.seeds, node.peer, node.http = found.groups()
        yield node, process
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def start_server(folder: Path, *, secured: bool) -> Iterator[Server]:
    """Starts a cluster of one node."""
    with start_node(folder, secured=secured) as (node, process):
        deadline = time.monotonic() + DEADLINE_SECONDS
        for step in [("init", "--nodes", 1, "--shards", 2), ("put", "ready", "yes")]:
            while (done := node.run(*step, check=False)).returncode != 0:
                if "already" in done.stderr.lower():
                    break
                is_starting = process.poll() is None and time.monotonic() < deadline
                assert is_starting, done.stderr + (folder / "node.log").read_text()
        yield node


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A node without TLS, shared by all tests. Its keyspace `orders` has the delimiter `/`."""
    with start_server(tmp_path_factory.mktemp("server"), secured=False) as node:
        node.run("keyspace", "create", "orders", "--entity", "delimiter:/")
        yield node


@pytest.fixture(scope="session")
def secured_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A node that requires TLS and grants. Its folder has `trust.pem` and `ca.pem`."""
    with start_server(tmp_path_factory.mktemp("secured"), secured=True) as node:
        yield node


@pytest.fixture(params=["memory", "node"])
def clients(request, coracle):
    """A blocking client and one for asyncio, in a new keyspace."""
    if request.param == "memory":
        pair = coracle.client(), coracle.async_client()
    else:
        seeds = request.getfixturevalue("server").seeds
        pair = Client(seeds, timeout=30), AsyncClient(seeds, timeout=30)
    name = next(NAMES)
    assert pair[0].create_keyspace(name, entity="delimiter:/")
    yield pair[0].keyspace(name), pair[1].keyspace(name), name
    pair[0].close()
    asyncio.run(pair[1].close())
