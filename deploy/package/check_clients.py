"""Installs the wheel and the npm package as a user does, and runs their README's first example.

Each goes into an empty directory, with an environment that has neither Rust nor the checkout.
"""

import email
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import tools
from host import CHECKOUT, Failure, Word, expect, require_node, retry, run, say, write
from release import Release

# Limits each command, so that a hung client fails the check. Sized for a busy machine.
TIMEOUT = 300

LICENCES = ("LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-LICENSES.txt")

# A quoted list of seeds in an example.
_SEEDS = re.compile(r'"[\w.-]+:7400(,[\w.-]+:7400)*"')

PYTHON_IN_MEMORY = """\
from coracle_kv.testing import MemoryCluster

with MemoryCluster() as cluster:
    assert cluster.client().increment("visits") == 1
"""

NODE_IN_MEMORY = """\
import assert from "node:assert/strict";
import { MemoryCluster } from "coracle-kv/testing";

assert.equal(await new MemoryCluster().client().increment("visits"), 1);
"""


@dataclass(frozen=True)
class Server:
    """The node for the examples: a running one, or else a program to start. macOS has neither."""

    endpoint: str | None
    program: Path | None


@dataclass(frozen=True)
class _Project:
    """A user's directory. Its `bin` is the whole PATH."""

    directory: Path

    def run(self, *command: Word) -> str:
        variables = [f"PATH={self.directory}/bin", f"HOME={self.directory}"]
        return run("env", "-i", *variables, *command, cwd=self.directory, timeout=TIMEOUT)


def wheel(release: Release, server: Server) -> None:
    """Checks the wheel."""
    with _project() as project:
        tools.venv(project.directory)
        project.run("pip", "install", "--no-index", release.verified("wheel"))
        [info] = project.directory.glob("lib/*/site-packages/coracle_kv-*.dist-info")
        _expect_licences(info / "licenses")
        project.run("python", "-c", PYTHON_IN_MEMORY)
        readme = email.message_from_string((info / "METADATA").read_text()).get_payload()
        example = _first_example(str(readme), "python")
        write(project.directory / "example.py", example)
        mypy = tools.python() / "mypy"
        project.run(mypy, "--strict", "--python-executable=bin/python", "example.py")
        _run_example(project, "python", "example.py", server)


def npm(release: Release, server: Server) -> None:
    """Checks the npm package."""
    require_node()
    with _project() as project:
        directory = project.directory
        (directory / "bin").mkdir()
        (directory / "bin/node").symlink_to(run("node", "-p", "process.execPath").strip())
        write(directory / "package.json", '{"private": true, "type": "module"}')
        client = shutil.which("npm") or "npm"
        project.run(client, "install", "--offline", "--no-audit", release.verified("npm"))
        installed = directory / "node_modules/coracle-kv"
        _expect_licences(installed)
        project.run("node", "-e", 'require("coracle-kv").Client.name')
        project.run("node", "--input-type=module", "-e", NODE_IN_MEMORY)

        pins = json.loads((installed / "package.json").read_text())["devDependencies"]
        compiler = [f"{name}@{pins[name]}" for name in ("typescript", "@types/node")]
        run("npm", "install", "--prefer-offline", "--no-audit", *compiler, cwd=directory)
        example = _first_example((installed / "README.md").read_text(), "js|ts")
        write(directory / "example.ts", example)
        options = ["--strict", "--module", "nodenext", "--target", "esnext"]
        project.run("node_modules/.bin/tsc", *options, "example.ts")
        _run_example(project, "node", "example.js", server)


@contextmanager
def _project() -> Iterator[_Project]:
    with tempfile.TemporaryDirectory(prefix="coracle-package-") as name:
        directory = Path(name).resolve()
        # Node.js and tsc look for packages in all parent directories.
        expect(not directory.is_relative_to(CHECKOUT), "set TMPDIR outside the checkout")
        yield _Project(directory)


def _expect_licences(directory: Path) -> None:
    missing = [name for name in LICENCES if not (directory / name).is_file()]
    expect(not missing, f"the package lacks {', '.join(missing)}")


def _first_example(readme: str, languages: str) -> str:
    found = re.search(rf"^```(?:{languages})\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    if not found:
        raise Failure(f"the package's README has no example in {languages}")
    return found[1]


def _run_example(project: _Project, interpreter: str, name: str, server: Server) -> None:
    """Runs an example, with the node's address in place of its seeds."""
    with ExitStack() as stack:
        endpoint = server.endpoint
        if not endpoint and server.program:
            endpoint = stack.enter_context(node(server.program, project.directory))
        if not endpoint:
            say("  no node runs on this system, so the example was only type-checked")
            return
        file = project.directory / name
        text, replaced = _SEEDS.subn(f'"{endpoint}"', file.read_text())
        expect(replaced, 'the example must name its seeds like "n1:7400"')
        write(file, text)
        project.run(interpreter, name)


@contextmanager
def node(program: Path, directory: Path) -> Iterator[str]:
    """Provides the address of a new cluster of one node."""
    expect(program.is_file(), f"{program} is missing: run `./x package build`, or use --program")
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        client, peer, http = (f"127.0.0.1:{it.getsockname()[1]}" for it in sockets)
    options = [f"--listen={client}", f"--peer-listen={peer}", f"--http-listen={http}"]
    options += [f"--data-dir={directory}/data", f"--exit-with-parent={os.getpid()}"]
    log, command = directory / "node.log", ["env", "-i", str(program)]
    with log.open("wb") as output:
        process = subprocess.Popen(
            [*command, "server", *options, f"--join={peer}"], stdout=output, stderr=output
        )
    try:
        retry(lambda: run(*command, "--endpoints", client, "init", "--nodes=1", "--shards=3"), 60)
        yield client
    except Failure as error:
        raise Failure(f"{error}\nThe node's log ends with:\n{log.read_text()[-2000:]}") from error
    finally:
        process.kill()
        process.wait()
