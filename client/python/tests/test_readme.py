"""Runs and type-checks the Python examples of the README and the manual."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import start_server
from programs import PACKAGES, run

CHECKOUT = Path(__file__).parents[3]


def blocks(page):
    """Returns a page's examples, with the README's address in place of the demo's."""
    text = (CHECKOUT / page).read_text(encoding="utf-8").replace(":7401", ":7400")
    return re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


EXAMPLES = blocks("client/python/README.md") + blocks("docs/client-reference.md")
# The pages whose examples form one program. Comments that begin with "prints" give its output.
PAGES = ["keys", "modelling", "transactions", "feed"]
PROGRAMS = {name: "".join(blocks(f"docs/{name}.md")) for name in PAGES}


def example(word):
    [found] = [source for source in EXAMPLES if word in source]
    return found


# A word of each example that needs no secured node, and a part of its output.
OUTPUTS = {
    "seat/7": 'reserved\n1\nuser/42 {"name": "Ada", "admin": true}\n',
    "asyncio.gather": "True ['7/events', '7/state']\n",
    'channels.index("by-author")': "[('general', 'msg', 3)]\n",
    "mails.stop": "Welcome, Ada\n",
    "except CoracleError": "",
    "after_write": "Entry(value=b'2 books'",
}
OTHERS = ["checkout.pem", "cluster.advance", "CACHES", "SessionMiddleware", "def test_visits"]


def test_every_example_has_a_test():
    assert sorted(example(word) for word in [*OUTPUTS, *OTHERS]) == sorted(EXAMPLES)


@pytest.mark.parametrize("word", OUTPUTS)
def test_an_example_runs(server, word):
    assert OUTPUTS[word] in run(example(word).replace("127.0.0.1:7400", server.seeds))


@pytest.mark.parametrize("page", PROGRAMS)
def test_a_page_prints_what_its_comments_say(tmp_path, page):
    with start_server(tmp_path, secured=False) as node:
        output = run(PROGRAMS[page].replace("127.0.0.1:7400", node.seeds))
    assert output and output.splitlines() == re.findall(r"# prints (.*)", PROGRAMS[page])


def test_the_tls_example_runs(secured_server):
    secured_server.run("cert", "client", "checkout")
    secured_server.run("access", "token", "new", "ci", "--out", "ci.token")
    for principal in ["cert:checkout", "token:ci"]:
        secured_server.run("access", "grant", "read", "default", "--to", principal)
    source = example("checkout.pem").replace("127.0.0.1:7400", secured_server.seeds)
    run(source, cwd=secured_server.folder)


def test_the_testing_examples_run():
    run(example("cluster.advance"))
    run(example("def test_visits") + "test_visits(MemoryCluster())")


def test_the_starsessions_example_starts_a_session(server):
    use = """
import asyncio
from starlette.responses import Response
async def log_in(request):
    request.session["user"] = 42
    return Response()
async def send(message):
    print(dict(message.get("headers", [])).get(b"set-cookie"))
app.add_route("/", log_in)
asyncio.run(app({"type": "http", "method": "GET", "path": "/", "headers": []}, None, send))
"""
    source = example("SessionMiddleware").replace("127.0.0.1:7400", server.seeds)
    assert "session=" in run(source + use)


def test_the_django_example_runs(server):
    use = """
from importlib import import_module
from django.conf import settings
settings.configure(CACHES=CACHES, SESSION_ENGINE=SESSION_ENGINE, SECRET_KEY="test")
SessionStore = import_module(SESSION_ENGINE).SessionStore
session = SessionStore()
session["user"] = 42
session.save()
print(SessionStore(session.session_key)["user"])
"""
    assert run(example("CACHES").replace("127.0.0.1:7400", server.seeds) + use) == "42\n"


@pytest.mark.parametrize("checker", [["mypy", "--strict", "."], ["pyright"]], ids=lambda c: c[0])
def test_types_accept_the_examples_and_refuse_mistakes(tmp_path, checker):
    for number, source in enumerate([*EXAMPLES, *PROGRAMS.values()]):
        (tmp_path / f"example_{number}.py").write_text(source)
    mistakes = ['kv.set("k", "v")', 'kv.put("k", 1)', 'kv.put("k", "", if_version=None)']
    header = ["from coracle_kv import Client", 'kv = Client("")']
    (tmp_path / "mistakes.py").write_text("\n".join(header + mistakes))
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    if checker == ["pyright"]:
        checker = [*checker, "--pythonpath", sys.executable]
    env = os.environ | {"PYTHONPATH": PACKAGES, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    command = [sys.executable, "-m", *checker]
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
    )
    errors = set(re.findall(r"(\w+\.py:\d+)[:\d]* ?-? error", done.stdout))
    assert errors == {"mistakes.py:3", "mistakes.py:4", "mistakes.py:5"}, done.stdout + done.stderr
