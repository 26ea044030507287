"""Runs test suites: those of Django and Keyv, a user's under Jest, and the packages' own."""

import json
import os
import re
from pathlib import Path

import environment
from cluster import COUNTER
from process import Process, expect
from testbed import Testbed

# The oldest and newest supported versions.
PYTHON_VERSIONS = ("3.11", "3.15")
NODE_VERSIONS = ("26.0.0", "26.15.1")

# Longest wait for a package's own tests, in seconds. They take under a minute on an idle machine.
SUITE_MAX = 600


def django(testbed: Testbed) -> str:
    """Runs `BaseCacheTests`, which Django runs on each of its own backends."""
    with testbed.python("django", "-m", "django_suite", environment.django_tests()) as suite:
        return suite.finish().splitlines()[-1]


def keyv(testbed: Testbed) -> str:
    """Runs `@keyv/test-suite`, with its iterator tests."""
    flags = ["run", "--hookTimeout=30000", "--no-cache", "--reporter=default", "--reporter=json"]
    return _node_tests(testbed, "vitest", flags, ["keyv.test.mjs"])


def jest(testbed: Testbed) -> str:
    """Runs two test files in one process, so that Jest loads the package twice."""
    # Without --forceExit, Jest exits only if no client keeps the process alive.
    flags = ["--runInBand", "--no-watchman", "--transform={}", "--json"]
    flags += [f"--cacheDirectory={testbed.directory}/jest"]
    summary = _node_tests(testbed, "jest", flags, ["jest-cluster.test.js", "jest-memory.test.js"])
    testbed.cluster.expect_counter(COUNTER, int((testbed.directory / "increments").read_text()))
    return summary


def _node_tests(testbed: Testbed, runner: str, flags: list[str], files: list[str]) -> str:
    """Runs Jest or Vitest, whose reports have the same format."""
    output = testbed.directory / "report.json"
    flags = [*flags, "--testTimeout=30000", f"--outputFile={output}"]
    with testbed.node(runner, f"../node_modules/.bin/{runner}", *flags, *files) as suite:
        suite.finish()
    report = json.loads(output.read_text())
    passed, total = report["numPassedTests"], report["numTotalTests"]
    expect(report["numPassedTestSuites"] == len(files), f"{runner} did not run all of {files}")
    expect(passed == total, f"only {passed} of {total} tests ran")
    return f"{passed} tests passed"


def python_package(version: str, program: Path, directory: Path) -> str:
    """Runs the Python package's own tests on a version of Python."""
    package = environment.PYTHON_PACKAGE
    base = environment.python_version(version)
    python = environment.python(package / "requirements-dev.txt", base)
    command = [str(python), "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    variables = {"CORACLE_PROGRAM": str(program)}
    with Process(command, directory / "pytest.log", variables, package) as suite:
        return suite.finish(SUITE_MAX).splitlines()[-1].strip("= ")


def node_package(version: str, program: Path, directory: Path) -> str:
    """Runs the Node package's own tests on a version of Node."""
    package = environment.NODE_PACKAGE
    path = f"{environment.node_version(version)}{os.pathsep}{os.environ['PATH']}"
    command = ["sh", "-c", "node --version && npm test --silent"]
    variables = {"CORACLE_PROGRAM": str(program), "PATH": path}
    with Process(command, directory / "node.log", variables, package) as suite:
        output = suite.finish(SUITE_MAX)
    expect(output.startswith(f"v{version}\n"), f"the tests ran on Node {output.split()[0]}")
    passed = re.findall(r"^\S+ pass ([1-9]\d*)$", output, re.MULTILINE)
    expect(passed, f"no test ran: see {suite.log}")
    return f"{passed[-1]} tests passed"
