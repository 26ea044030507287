"""Runs a user's tests with the fixture `coracle` in a pytest of their own."""

import os
import subprocess
import sys
from pathlib import Path

import coracle_kv

TESTS = """
import pytest

@pytest.mark.parametrize("run", [1, 2])
def test_each_test_has_an_empty_cluster(coracle, run):
    coracle.lose_answers(1)
    assert coracle.client().increment("visits") == 1
    assert coracle.client().get("visits").text == "1"
"""


def test_the_fixture_serves_a_users_tests(tmp_path):
    (tmp_path / "test_user.py").write_text(TESTS)
    variables = {
        "PYTHONPATH": str(Path(coracle_kv.__file__).parent.parent),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "coracle_kv.pytest_plugin"]
    result = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "2 passed" in result.stdout, result.stdout + result.stderr
