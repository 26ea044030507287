"""Checks web servers: users visit without pause while a leader dies, and no request may fail.

Each application answers `/visit` with `count`, the result of an increment; `visits`, which it
counts in the user's session; `worker`, its process id; and `active`, the requests that this process
is serving. `/logout` ends the session.
"""

import http.client
import json
import re
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from cluster import COUNTER, free_addresses, wait_until_listening
from process import WAIT_MAX, Process, expect, wait_for
from testbed import Testbed

USERS = 8
WORKERS = 2

# Visits before the loss, and again after it.
VISITS = 200

Visit = dict[str, int]


def gunicorn(testbed: Testbed, worker: str) -> str:
    """Runs Django with cached sessions. The parent uses its clients before it forks."""
    [address] = free_addresses(1)
    flags = {
        # New workers are forked throughout the run.
        "sync": ["--max-requests=50"],
        "gthread": ["--threads=4"],
        "gevent": [],
    }[worker]
    flags += [f"--worker-class={worker}", f"--workers={WORKERS}", f"--bind={address}"]
    flags += ["--preload", "--no-control-socket"]
    with testbed.python("gunicorn", "-m", "gunicorn", *flags, "django_site:application") as server:
        visits = _drive(testbed, server, address, is_concurrent=worker != "sync")
    _expect_each_once("cache.incr", [visit["cached"] for visit in visits])
    testbed.cluster.expect_counter("loads", 1)
    return _summary(visits)


def uvicorn(testbed: Testbed) -> str:
    """Runs FastAPI with starsessions on uvloop."""
    [address] = free_addresses(1)
    host, port = address.split(":")
    flags = [f"--host={host}", f"--port={port}", f"--workers={WORKERS}", "--loop=uvloop"]
    flags += ["--no-access-log"]
    with testbed.python("uvicorn", "-m", "uvicorn", *flags, "fastapi_site:app") as server:
        return _summary(_drive(testbed, server, address, is_concurrent=True))


def express(testbed: Testbed) -> str:
    """Runs Express with express-session under `node:cluster`."""
    [address] = free_addresses(1)
    with testbed.node("express", "express-site.js", address, str(WORKERS)) as server:
        return _summary(_drive(testbed, server, address, is_concurrent=True))


class _User:
    """A browser with one cookie. Each request has its own connection, so any worker may get it."""

    def __init__(self, server: Process, address: str) -> None:
        self._server, self._address, self._cookie = server, address, ""

    def get(self, path: str) -> Visit:
        connection = http.client.HTTPConnection(self._address, timeout=WAIT_MAX)
        try:
            connection.request("GET", path, headers={"Cookie": self._cookie})
            response = connection.getresponse()
            body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise self._server.failure(f"did not answer {path}: {error!r}") from error
        finally:
            connection.close()
        if response.status != 200:
            raise self._server.failure(f"answered {path} with status {response.status}")
        # Keeping the cookie after a logout shows that the store has deleted the session.
        if path != "/logout":
            self._cookie = response.getheader("Set-Cookie", self._cookie).split(";")[0]
        visit: Visit = json.loads(body)
        return visit

    def browse(self, visits: list[Visit], stop: threading.Event) -> None:
        own = 0
        while not stop.is_set():
            own += 1
            visits.append(visit := self.get("/visit"))
            expect(visit["visits"] == own, f"a session has {visit['visits']} visits, not {own}")
        self.get("/logout")
        visits.append(visit := self.get("/visit"))
        expect(visit["visits"] == 1, "a session outlived its logout")


def _drive(testbed: Testbed, server: Process, address: str, is_concurrent: bool) -> list[Visit]:
    wait_until_listening(server, address)
    visits: list[Visit] = []
    stop = threading.Event()
    with ThreadPoolExecutor(USERS) as pool:
        users = [pool.submit(_User(server, address).browse, visits, stop) for _ in range(USERS)]

        def have_visited(start: int) -> bool:
            for user in users:
                if user.done():
                    user.result()
            recent = visits[start:]
            return len(recent) >= VISITS and len({visit["worker"] for visit in recent}) >= WORKERS

        try:
            wait_for("visits to all workers", lambda: have_visited(0))
            testbed.cluster.lose_leader()
            before = len(visits)
            wait_for("visits to all workers after the loss", lambda: have_visited(before))
        finally:
            stop.set()
    for user in users:
        user.result()
    # These servers replace a worker that crashes, and exit with 0 if one crashes at shutdown.
    if crash := re.search(r"Traceback|panicked|SIG(SEGV|ABRT|KILL)|\] died", server.stop()):
        raise server.failure(f"logged {crash[0]!r}")
    _expect_each_once("increment", [visit["count"] for visit in visits])
    testbed.cluster.expect_counter(COUNTER, len(visits))
    overlapped = any(visit["active"] > 1 for visit in visits)
    expect(overlapped or not is_concurrent, "no requests overlapped: a call blocks its worker")
    return visits


def _expect_each_once(what: str, counts: Sequence[int]) -> None:
    missing = sorted(set(range(1, len(counts) + 1)) - set(counts))
    expect(not missing, f"{len(counts)} calls of {what} never returned {missing[:5]}")


def _summary(visits: Sequence[Visit]) -> str:
    workers = len({visit["worker"] for visit in visits})
    return f"{len(visits)} requests to {workers} workers; counters and {USERS} sessions exact"
