"""Types the tutorial into one shell, and compares the output with the page.

A test node stands in for the demo, and the package under test for the installation. The page's
addresses are replaced, so that the test meets no other cluster on the machine.
"""

import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from conftest import start_server
from programs import DEADLINE_SECONDS, PACKAGES

PAGE = Path(__file__).parents[3] / "docs" / "tutorial.md"
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
STATUS = re.compile(r"<exit (\d+)>\n")


def shows(expected, output):
    """Tells whether the output has the page's lines. Background jobs print in any order."""
    pattern = re.escape(expected).replace("…\\\n", "(?:.*\n)*").replace("…", ".*")
    has_same_lines = sorted(expected.splitlines()) == sorted(output.splitlines())
    return has_same_lines or re.fullmatch(pattern, output)


def type_in(shell, screen, command, expected):
    """Runs a command, and waits until it has ended and the screen shows what the page does."""
    shell.stdin.write(f'{command}\necho "<exit $?>"\n')
    shell.stdin.flush()
    deadline, text = time.monotonic() + DEADLINE_SECONDS, ""
    while True:
        text += screen.read()
        # In a pipe, `coracle get` ends its value without a newline.
        output = re.sub(r"(?<=[^\n])\Z", "\n", STATUS.sub("", text))
        status = STATUS.search(text)
        report = f"$ {command}\n{text}\nThe page has:\n{expected}"
        if status:
            assert (status[1] != "0") == ("Traceback" in expected), report
            if shows(expected, output):
                print(f"$ {command}\n{output}", end="")
                return
        assert time.monotonic() < deadline, report
        time.sleep(0.02)


def follow(page, folder, env):
    """Saves the page's files and types its commands. Returns the blocks that are neither."""
    others, log = [], folder / "screen.log"
    with (
        log.open("a") as output,
        log.open(encoding="utf-8") as screen,
        subprocess.Popen(
            ["bash"],
            cwd=folder,
            env=env,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            text=True,
            start_new_session=True,
        ) as shell,
    ):
        try:
            for language, block in BLOCK.findall(page):
                if language == "console":
                    for command, expected in COMMAND.findall(block):
                        type_in(shell, screen, command, expected)
                elif name := re.match(r"# (\w+\.\w+)\n", block):
                    (folder / name[1]).write_text(block)
                else:
                    others.append(block)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
    return others


@pytest.mark.skipif(sys.platform != "linux", reason="needs loopback addresses beside 127.0.0.1")
def test_the_tutorial_runs_as_written(tmp_path):
    demo, work, programs = (tmp_path / name for name in ["demo", "work", "bin"])
    for folder in (demo, work, programs):
        folder.mkdir()
    host = f"127.{random.randrange(128, 255)}.{random.randrange(256)}.{random.randrange(1, 255)}"
    with start_server(demo, secured=False) as node:
        (programs / "coracle").symlink_to(node.command()[0])
        (programs / "python").symlink_to(sys.executable)
        env = node.environment() | {"PYTHONPATH": PACKAGES, "CORACLE_CLIENT_LOG": "off"}
        env["PATH"] = f"{programs}{os.pathsep}{env['PATH']}"
        page = PAGE.read_text(encoding="utf-8").replace("127.0.0.1", host)
        start, install = follow(re.sub(rf"{host}:7401\S*", node.seeds, page), work, env)
    assert start == "./x demo\n"
    assert "pip install ./client/python" in install
