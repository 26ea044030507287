"""Starts the live poll, votes over HTTP, and compares the stored data with the answers."""

import argparse
import contextlib
import itertools
import json
import math
import os
import random
import re
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import median
from typing import Any

from coracle_kv import Client
from store import TRIES_MAX, WINDOW_SECONDS, Ballot, key

# Limits each wait, generously: faults go on, and the machine may be busy.
DEADLINE_SECONDS = 90
# The fewest votes of each voter. This prolongs a slow run, whose faults are further apart.
VOTES_MIN = 8
PROCESSES = 2
OPTIONS = ["yes", "no", "<b>either/or</b>"]
# The keys of one scan, which must end while the cluster still has its version.
SCAN_KEYS = 10_000

# The remaining constants apply with --minutes.
SESSION_MINUTES = 3
# The receipts that may be outstanding, which bounds the final wait. Beyond it, voters wait.
BACKLOG_MAX = 2000
# The minutes of each median. With a fault every three minutes, most of them have none.
MEDIAN_MINUTES = 5
# The tolerated ratios of the last minutes to those around the tenth. Caches still fill then, so
# memory is compared with the minutes after two thirds of the run.
RATE_MIN, P50_MAX, P99_MAX, MEMORY_MAX = 0.9, 1.25, 2.0, 1.1
# The least data of each node at the end, in memory budgets.
BUDGETS_MIN = 3

kv = Client(
    os.environ["CORACLE_ENDPOINTS"],
    credentials=os.environ.get("CORACLE_CREDENTIALS"),
    timeout=DEADLINE_SECONDS,
)
queue = kv.queue("poll-receipts")
ports: list[int] = []
failed_calls: Counter[str] = Counter()
# The newest live results, and the seconds of each vote since the last report.
shown: dict[str, int] = {}
latencies: deque[float] = deque()


def until(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)


@contextlib.contextmanager
def application() -> Iterator[Callable[[], str]]:
    """Runs the processes on free ports, and yields a reader of their log."""
    command = [sys.executable, "-B", "-m", "uvicorn", "web:app", "--port=0", "--no-access-log"]
    with tempfile.NamedTemporaryFile("a") as file:
        log, folder = Path(file.name).read_text, Path(__file__).parent
        processes = [subprocess.Popen(command, cwd=folder, stderr=file) for _ in range(PROCESSES)]

        def are_listening() -> bool:
            assert all(process.poll() is None for process in processes), "a process has ended"
            ports[:] = map(int, re.findall(r"running on http://127.0.0.1:(\d+) ", log()))
            return len(ports) == PROCESSES

        try:
            until("the application", are_listening)
            yield log
        except Exception:
            print(log(), file=sys.stderr)
            raise
        finally:
            for process in processes:
                process.kill()
                process.wait()


def connect() -> contextlib.closing[HTTPConnection]:
    """Connects to any of the processes, as a load balancer would."""
    return contextlib.closing(HTTPConnection("127.0.0.1", random.choice(ports), DEADLINE_SECONDS))


@dataclass
class Answer:
    status: int
    body: Any
    retry_after: int
    was_repeated: bool


class User:
    """A user who has signed in, by default under a new name."""

    def __init__(self, name: str = "") -> None:
        self.name, self.cookie = name or f"<i>Zoë/%2F {secrets.token_hex(8)}", ""
        assert self.call("POST", "/session", name=self.name).status == 201

    def call(self, method: str, path: str, **fields: object) -> Answer:
        """Sends a request, and repeats it while the answer is 503."""
        headers = {"Content-Type": "application/json", "Cookie": self.cookie}
        headers["Idempotency-Key"] = secrets.token_hex(16)
        deadline, was_repeated = time.monotonic() + DEADLINE_SECONDS, False
        while True:
            with connect() as connection:
                connection.request(method, path, json.dumps(fields) if fields else None, headers)
                response = connection.getresponse()
                body = json.load(response)
            # Keeping the first cookie shows whether signing out has ended the session.
            self.cookie = self.cookie or response.getheader("Set-Cookie", "").partition(";")[0]
            pause = int(response.getheader("Retry-After", 0))
            if response.status != 503:
                return Answer(response.status, body, pause, was_repeated)
            assert time.monotonic() < deadline, f"{method} {path} keeps failing: {body}"
            failed_calls[body["kind"]] += 1
            was_repeated = True
            time.sleep(pause)

    def vote(self, poll_id: str, option: int) -> Answer:
        return self.call("POST", f"/polls/{poll_id}/vote", option=option)


def noise(seed: object, length: int) -> str:
    """Returns characters of four bytes each, which compress badly."""
    return "".join(map(chr, random.Random(str(seed)).choices(range(0x10000, 0x110000), k=length)))


class Load:
    """Numbered votes. A number determines its user and option, so no vote is kept in memory."""

    def __init__(self, poll_id: str, flags: argparse.Namespace) -> None:
        self.poll_id, self.flags, self.began = poll_id, flags, time.monotonic()
        self.end = self.began + (flags.minutes * flags.minute_seconds or flags.seconds)
        # Vote 0 is that of `vote_too_often`.
        self.numbers = itertools.count(1)
        # Each voter's latest number. All votes from 1 to below the least are acknowledged.
        self.latest = [0] * flags.voters

    def ballot(self, number: int) -> Ballot:
        """Returns a vote. Its user's name needs escaping, and sorts by the number."""
        user = f"{number:09} <i>Zoë/%2F {noise(number, 79 if self.flags.minutes else 1)}"
        return Ballot(poll_id=self.poll_id, user=user, option=number % len(OPTIONS))

    def keep_voting(self, voter: int) -> None:
        """Votes as one new user after another."""
        for votes in itertools.count():
            if time.monotonic() >= self.end and (votes >= VOTES_MIN or self.flags.minutes):
                return
            number = self.latest[voter] = next(self.numbers)
            # At a fixed rate, the latency includes the time by which a vote starts late.
            due = self.began + number / self.flags.rate if self.flags.rate else time.monotonic()
            time.sleep(max(0, due - time.monotonic()))
            ballot = self.ballot(number)
            user = User(ballot.user)
            answer = user.vote(self.poll_id, ballot.option)
            # A vote that failed may have been applied, and its repeat then says so.
            assert answer.status == 201 or (answer.status == 409 and answer.was_repeated), answer
            if self.flags.minutes:
                latencies.append(time.monotonic() - due)
                self.add_and_read_data(number, user)
            if number % 10 == 1:
                assert user.vote(self.poll_id, (ballot.option + 1) % len(OPTIONS)).status == 409

    def add_and_read_data(self, number: int, user: User) -> None:
        """Lets some users ask the longest question, and some earlier ones vote again."""
        if number % 2 == 0:
            question, *options = (noise((number, part), 100) for part in range(11))
            assert user.call("POST", "/polls", question=question, options=options).status == 201
        if number % 10 == 5 and (acknowledged := min(self.latest)) > 100:
            old = self.ballot(random.randrange(1, acknowledged))
            user = User(old.user)
            assert user.vote(self.poll_id, (old.option + 1) % len(OPTIONS)).status == 409
            assert user.call("GET", f"/polls/{self.poll_id}/vote").body["option"] == old.option
        until("the workers", lambda: backlog() < BACKLOG_MAX)


def backlog() -> int:
    """Returns the votes without a receipt, according to the live results."""
    return sum(-count if name == "receipts" else count for name, count in shown.copy().items())


def vote_too_often(poll_id: str, name: str) -> None:
    """Sends one vote more than the rate limit allows, all at once. Only one may count."""
    user = User(name)
    with ThreadPoolExecutor(TRIES_MAX + 1) as pool:
        answers = list(pool.map(lambda _: user.vote(poll_id, 0), range(TRIES_MAX + 1)))
    if any(answer.was_repeated for answer in answers):
        # Failed votes have used up tries, so perhaps none has counted yet.
        until("the next window", lambda: user.vote(poll_id, 0).status in (201, 409))
    else:
        assert Counter(it.status for it in answers) == {201: 1, 409: TRIES_MAX - 1, 429: 1}, answers
        assert 1 < max(it.retry_after for it in answers) <= WINDOW_SECONDS + 1, answers


def check_refusals(poll_id: str) -> None:
    user = User()
    assert user.call("GET", "/session").body == user.name
    for name in [" ", "a" * 5000, "\ud800"]:
        assert user.call("POST", "/session", name=name).status == 422
    assert [user.vote(poll_id, option).status for option in (-1, len(OPTIONS))] == [422, 422]
    assert [user.vote(absent, 0).status for absent in ("a", "a" * 5000)] == [404, 422]
    assert user.call("DELETE", "/session").status == 200
    assert user.vote(poll_id, 0).status == 401


def view(poll_id: str, setbacks: list[object]) -> None:
    """Follows the live results. Like the page, it opens a stream again when it breaks."""
    while True:
        with contextlib.suppress(OSError, HTTPException), connect() as connection:
            connection.request("GET", f"/polls/{poll_id}/results")
            for line in connection.getresponse():
                if line.startswith(b"data:"):
                    counts = json.loads(line.removeprefix(b"data:"))
                    if sum(counts.values()) < sum(shown.values()):
                        setbacks.append((shown.copy(), counts))
                    shown.update(counts)
        time.sleep(1)


def wait_for_workers(broken: int) -> None:
    """Waits until only the broken tasks are left, for as long as the queue shrinks."""

    def length() -> int:
        info = queue.info()
        return info.due + info.later + info.dead

    while (before := length()) > broken:
        time.sleep(1)  # Counting reads the whole queue.
        until("the workers", lambda: length() < before)


def stored(keyspace: str, prefix: str) -> Iterator[tuple[str, str]]:
    """Reads the keys and values below `prefix/`, in order."""
    start, scan = f"{prefix}/", kv.keyspace(keyspace).scan
    while items := list(scan(start, f"{prefix}0", limit=SCAN_KEYS)):
        yield from ((item.key, item.text) for item in items)
        start = items[-1].key + "\0"


def check_sums(load: Load, votes: int) -> dict[str, int]:
    """Compares ballots, counters and receipts with the votes, and returns the counters."""
    poll_id = load.poll_id
    ballots, receipts = (stored("poll", key(kind, poll_id)) for kind in ("ballot", "receipt"))
    for number in range(votes):
        vote, ballot, receipt = load.ballot(number), next(ballots, None), next(receipts, None)
        name = key(poll_id, vote.user)
        assert ballot == (f"ballot/{name}", str(vote.option)), f"vote {number} has {ballot}"
        assert receipt and receipt[0] == f"receipt/{name}", f"vote {number} has {receipt}"
    assert not (extra := next(ballots, None) or next(receipts, None)), f"nobody sent {extra}"
    counters = {name.split("/")[1]: int(it) for name, it in stored("poll-counters", poll_id)}
    wanted = Counter(str(number % len(OPTIONS)) for number in range(votes))
    assert counters == {**wanted, "receipts": votes}, counters
    print(f"ballots, counted votes and receipts: {votes} each")
    return counters


def stat(pid: int | str) -> dict[int, int]:
    """Returns a process's status, by the field numbers of proc(5)."""
    return dict(
        enumerate(map(int, Path(f"/proc/{pid}/stat").read_text().split(") ")[-1].split()[1:]), 4)
    )


def measure_nodes() -> tuple[float, dict[str, float]]:
    """Returns the processor seconds of the harness's nodes, and the sizes of those that run."""
    harness = stat(os.getppid())[4]  # The parent is the harness's supervisor.
    # The harness has inherited the times of the nodes that have ended.
    ticks, hertz = stat(harness)[16] + stat(harness)[17], os.sysconf("SC_CLK_TCK")
    nodes = []
    for process in Path("/proc").glob("[0-9]*"):
        # A process may end, and a compaction may delete a file.
        with contextlib.suppress(OSError):
            if (status := stat(process.name))[4] != harness:
                continue
            words = (process / "cmdline").read_text()
            if folder := re.search("\0server\0--data-dir=([^\0]+)", words):
                ticks += status[14] + status[15]
                data = 0.0
                for file in Path(folder[1]).rglob("*.sst"):
                    with contextlib.suppress(OSError):
                        data += file.stat().st_size / 2**20
                size, unit = re.findall(r"memory_budget=(\d+)([MG])iB", words)[-1]
                budgets = data / int(size) / (1024 if unit == "G" else 1)
                age = time.clock_gettime(time.CLOCK_BOOTTIME) - status[22] / hertz
                nodes.append((status[24] * os.sysconf("SC_PAGESIZE") / 2**20, age, data, budgets))
    assert nodes, "--minutes needs `coracle-jepsen test` to start this script directly"
    memories, ages, sizes, multiples = zip(*nodes)
    return ticks / hertz, {
        "most resident MiB": max(memories),
        "longest uptime min": max(ages) / 60,
        "least data MiB": min(sizes),
        "least data/budget": min(multiples),
    }


def report_minutes(load: Load, has_failed: Callable[[float], bool]) -> list[dict[str, float]]:
    """Prints and returns each minute's figures, and checks that sessions expire."""
    minutes: list[dict[str, float]] = []
    sessions: deque[tuple[float, User]] = deque()
    since, failed, (used, _) = load.began, 0, measure_nodes()
    for minute in range(1, load.flags.minutes + 1):
        user = User()
        sessions.append((time.monotonic() + SESSION_MINUTES * load.flags.minute_seconds + 1, user))
        assert user.call("GET", "/session").status == 200
        while sessions and sessions[0][0] < time.monotonic():
            assert sessions.popleft()[1].vote(load.poll_id, 0).status == 401, "a session outlasts"
        if has_failed(load.began + minute * load.flags.minute_seconds - time.monotonic()):
            break
        now, times = time.monotonic(), sorted(latencies.popleft() for _ in range(len(latencies)))
        processor, sizes = measure_nodes()
        figures = {
            "votes/s": len(times) / (now - since),
            "p50 ms": 1000 * times[len(times) // 2] if times else math.inf,
            "p99 ms": 1000 * times[len(times) * 99 // 100] if times else math.inf,
            "failed calls": failed_calls.copy().total() - failed,
            "receipts due": backlog(),
            "nodes' CPU ms/vote": 1000 * (processor - used) / max(1, len(times)),
            **sizes,
        }
        since, failed, used = now, failed + int(figures["failed calls"]), processor
        minutes.append(figures)
        print(
            f"minute {minute}:",
            ", ".join(f"{round(it, 1):g} {name}" for name, it in figures.items()),
            flush=True,
        )
    print(f"expired sessions refused: {len(minutes) - len(sessions)}")
    return minutes


def judge(minutes: list[dict[str, float]]) -> bool:
    """Prints the medians of three periods, and returns whether the last is within tolerance."""
    ends = [10 + MEDIAN_MINUTES // 2, len(minutes) * 2 // 3, len(minutes)]
    tenth, later, last = (
        {
            name: median(it[name] for it in minutes[end - MEDIAN_MINUTES : end])
            for name in minutes[0]
        }
        for end in ends
    )
    limits = {
        "votes/s": (RATE_MIN * tenth["votes/s"], math.inf),
        "p50 ms": (0, P50_MAX * tenth["p50 ms"]),
        "p99 ms": (0, P99_MAX * tenth["p99 ms"]),
        "most resident MiB": (0, MEMORY_MAX * later["most resident MiB"]),
        "least data/budget": (BUDGETS_MIN, math.inf),
    }
    missed = [name for name, (least, most) in limits.items() if not least <= last[name] <= most]
    periods = " | ".join(f"{end - MEDIAN_MINUTES + 1} to {end}" for end in ends)
    print(f"\n| Median of minutes | {periods} | Limit |\n|---|--:|--:|--:|---|")
    for name in last:
        least, most = limits.get(name, (0, 0))
        limit = f"at least {least:.1f}" if least else f"at most {most:.1f}" if most else ""
        print(f"| {name} | {tenth[name]:.1f} | {later[name]:.1f} | {last[name]:.1f} | {limit} |")
    print("\nverdict:", f"beyond the limit: {', '.join(missed)}" if missed else "steady")
    return not missed


def check(flags: argparse.Namespace, log: Callable[[], str]) -> list[dict[str, float]]:
    """Runs the load and checks its sums. Returns the figures of each minute, if there are any."""
    poll_id = User().call("POST", "/polls", question="Does it add up?", options=OPTIONS).body
    setbacks: list[object] = []
    threading.Thread(target=view, args=(poll_id, setbacks), daemon=True).start()
    broken = queue.push("no ballot")

    load = Load(poll_id, flags)
    with ThreadPoolExecutor(flags.voters + 2) as pool:
        parts = [pool.submit(load.keep_voting, voter) for voter in range(flags.voters)]
        parts.append(pool.submit(vote_too_often, poll_id, load.ballot(0).user))
        parts.append(pool.submit(check_refusals, poll_id))

        def has_failed(within_seconds: float | None) -> bool:
            return any(it.exception() for it in wait(parts, within_seconds, FIRST_EXCEPTION).done)

        try:
            minutes = report_minutes(load, has_failed) if flags.minutes else []
            has_failed(None)
        finally:
            load.end = 0  # After a failure, the other voters stop too.
        for part in parts:
            part.result()
    votes = next(load.numbers)
    print(f"acknowledged: {votes} votes in {time.monotonic() - load.began:.1f} s")
    print(f"failed and repeated: {dict(failed_calls) or 'none'}")

    # The workers must outlast an exception, and ignore a task that comes twice.
    queue.push(load.ballot(1).model_dump_json())
    wait_for_workers(broken=1)
    print(f"the last receipt came after {time.monotonic() - load.began:.1f} s")
    until("the broken task's retry", lambda: log().count(f"task {broken} failed") >= 2)
    counters = check_sums(load, votes)
    until("the live results", lambda: shown == counters)
    assert not setbacks, f"the live results went back: {setbacks}"
    print(f"checked after {time.monotonic() - load.began:.1f} s")
    return minutes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=f"{__doc__} It needs a new cluster.")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--seconds", type=float, default=8, help="time for voting (default: 8)")
    length.add_argument("--minutes", type=int, default=0, help="time for a judged run, from 18")
    parser.add_argument("--minute-seconds", type=int, default=60, help="fewer make a quick trial")
    parser.add_argument("--voters", type=int, default=4, help="concurrent voters (default: 4)")
    parser.add_argument("--rate", type=float, help="votes a second (default: as many as possible)")
    arguments = parser.parse_args()
    if arguments.minutes:
        if arguments.minutes < 18:
            parser.error(
                "--minutes must be at least 18, to have minutes after those around the tenth"
            )
        os.environ["POLL_SESSION_SECONDS"] = str(SESSION_MINUTES * arguments.minute_seconds)
    with application() as read_log:
        measured = check(arguments, read_log)
    if measured and not judge(measured):
        sys.exit(1)
