"""Measures what the console and traces cost. Exits with 1 if an aim is missed.

benches/README.md describes each part's method.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[1]
ENV = {name: it for name, it in os.environ.items() if not name.startswith(("OTEL_", "CORACLE_"))}
START_SECONDS = 120

# What the overview reads, and every how many seconds. No view reads more from the nodes.
OVERVIEW = {"Console": 1, "NodeList": 1, "ShardList": 1, "TopNodeList": 1}
OVERVIEW |= {"ClusterStatus": 2, "Diagnosis": 2, "Usage": 5, "History?span=hour": 10}
TURN_SECONDS = 10

# The files that exist only for traces, and the lines of other files that use them.
TRACE_FILES = re.compile(r"(?<!/backup)/(spans?|traces|trace_context|entry_times)\.rs$")
TRACE_LINES = re.compile(
    r"trace_context|TraceContext|tracer|(begin|end)_span|(new|with)_trace|trace_(write|gets)"
    r"|times_entries|self\.sampled\b"
)
CONSOLE_FILES = re.compile(r"^cli/console/|/(pinned|demo/remote|activity/history)\.rs$")


def judge(what: str, percent: float, aim: float) -> bool:
    verdict = "met" if percent <= aim else "MISSED"
    print(f"{what}: {percent:.2f} %, aim at most {aim} %: {verdict}", flush=True)
    return percent <= aim


def start(stack: ExitStack, *command: str | Path) -> "subprocess.Popen[str]":
    child = subprocess.Popen(command, env=ENV, stdout=subprocess.PIPE, text=True)
    stack.enter_context(child)
    stack.callback(child.kill)
    return child


def start_cluster(
    stack: ExitStack, folder: Path, program: Path, server: list[str | Path], nodes: int, shards: int
) -> tuple[str, list[int]]:
    """Runs each node with the words `server`. Returns an endpoint and the process ids."""
    with ExitStack() as ports:
        bound = [ports.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(15)]
        free = [f"127.0.0.1:{it.getsockname()[1]}" for it in bound]
    pids = []
    for at in range(nodes):
        client, peer, http = free[at * 3 : at * 3 + 3]
        flags = [f"--data-dir={folder}/n{at}", f"--join={free[1]}", f"--listen={client}"]
        flags += [f"--peer-listen={peer}", f"--http-listen={http}"]
        flags += ["--set=observability.log_filter=error"]
        pids.append(start(stack, *server, "server", *flags).pid)
    init = [str(program), "init", f"--nodes={nodes}", f"--shards={shards}"]
    init += [f"--replicas={min(nodes, 3)}", f"--endpoints={free[0]}"]
    until = time.monotonic() + START_SECONDS
    while (ran := subprocess.run(init, env=ENV, capture_output=True, check=False)).returncode:
        if time.monotonic() > until:
            sys.exit(f"the cluster did not start: {ran.stderr.decode()}")
        time.sleep(0.2)
    return free[0], pids


def cpu_seconds(pid: int) -> float:
    """Reads the kernel's clock of a process, which also counts the threads that have ended."""
    return time.clock_gettime((~pid << 3) | 2)


def turn(pids: list[int], link: str | None) -> list[float]:
    """Returns the percent of a core that each node uses. With a link, reads as the page does."""
    began, before = time.monotonic(), [cpu_seconds(pid) for pid in pids]
    url = urlsplit(link or "")
    for second in range(TURN_SECONDS):
        for route in (it for it, period in OVERVIEW.items() if link and second % period == 0):
            console = HTTPConnection(url.netloc)
            console.request(
                "GET", f"/api/{route}", None, {"Authorization": f"Bearer {url.fragment}"}
            )
            response = console.getresponse()
            body = response.read()
            console.close()
            if response.status not in (200, 202):
                sys.exit(f"the console's {route} failed: {body.decode()}")
        time.sleep(max(0, began + second + 1 - time.monotonic()))
    took = time.monotonic() - began
    return [(cpu_seconds(pid) - old) / took * 100 for pid, old in zip(pids, before, strict=True)]


def console(stack: ExitStack, folder: Path, options: argparse.Namespace) -> bool:
    program = options.programs / "coracle"
    endpoint, pids = start_cluster(stack, folder, program, [program], 5, 16)
    child = start(stack, program, "console", "--no-open", "--port=0", f"--endpoints={endpoint}")
    link = child.stdout.readline().strip() if child.stdout else ""
    if not link:
        sys.exit("the console did not start")
    # The elections end meanwhile.
    time.sleep(5)
    added = []
    for _ in range(options.rounds or 2):
        closed, opened = turn(pids, None), turn(pids, link)
        pairs = list(zip(closed, opened, strict=True))
        print("% of a core, closed and open:", ", ".join(f"{a:.1f} {b:.1f}" for a, b in pairs))
        added.append([b - a for a, b in pairs])
    worst = max(statistics.median(node) for node in zip(*added, strict=True))
    return judge("an open console, of a core on the node that pays most", worst, 2)


class Collector(BaseHTTPRequestHandler):
    """Accepts exports over HTTP, and only counts their bytes."""

    received = 0

    def do_POST(self) -> None:
        Collector.received += len(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def sampling(stack: ExitStack, folder: Path, options: argparse.Namespace) -> bool:
    collector = ThreadingHTTPServer(("127.0.0.1", 0), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    stack.callback(collector.shutdown)
    program, sampled = options.programs / "coracle", folder / "sampled"
    sampled.write_text(
        f"#!/bin/sh\nexport OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:{collector.server_port}\n"
        "export OTEL_TRACES_SAMPLER=traceidratio OTEL_TRACES_SAMPLER_ARG=0.01\n"
        f'exec {shlex.quote(str(program))} "$@"\n'
    )
    sampled.chmod(0o700)
    losses: dict[str, list[float]] = {"put": [], "get": []}
    for number in range(options.rounds or 6):
        with ExitStack() as clusters:
            endpoints = {}
            for server in (program, sampled)[:: -1 if number % 2 else 1]:
                data = Path(clusters.enter_context(tempfile.TemporaryDirectory(dir=folder)))
                endpoints[server], _ = start_cluster(clusters, data, program, [server], 3, 3)
            for name, found in losses.items():
                rate = rates(name, endpoints, folder, options.programs / "coracle-bench")
                print(f"{name}s a second, off and sampled: {rate[program]:.0f} {rate[sampled]:.0f}")
                found.append((1 - rate[sampled] / rate[program]) * 100)
    if not Collector.received:
        sys.exit(f"{program} exported no span: build it with the feature otlp")
    medians = {name: statistics.median(found) for name, found in losses.items()}
    verdicts = [judge(f"sampling 1 %, fewer {n}s a second", it, 3) for n, it in medians.items()]
    return all(verdicts)


def rates(name: str, endpoints: dict[Path, str], folder: Path, bench: Path) -> dict[Path, float]:
    """Loads all clusters at once, so that the machine's changing speed affects them alike."""
    files = {server: folder / f"{server.name}.json" for server in endpoints}
    flags = ["--clients=256", "--value=256", "--warmup=1", "--seconds=5"]
    with ExitStack() as stack:
        loads = [
            start(stack, bench, name, f"--endpoints={endpoint}", f"--json={files[server]}", *flags)
            for server, endpoint in endpoints.items()
        ]
        if any(load.wait() for load in loads):
            sys.exit(f"a load of {name}s has failed")
    return {it: json.loads(file.read_text())["rows"][0]["per_second"] for it, file in files.items()}


def costs(dump: Path, program: Path) -> tuple[int, Counter[str]]:
    """Reads a file of callgrind. Returns the total, and what each instruction of `program` costs,
    together with all that it calls."""
    total, by_address, is_own, is_call = 0, Counter[str](), False, False
    for line in dump.read_text().splitlines():
        if line.startswith("ob="):
            is_own = line == f"ob={program}"
        elif line.startswith("0x"):
            address, count = [*line.split(), "0"][:2]
            total += 0 if is_call else int(count)
            if is_own:
                by_address[address] += int(count)
        is_call = line.startswith("calls=")
    return total, by_address


@cache
def source(path: str) -> list[str]:
    """Returns the lines of one of our files, and none of a dependency's."""
    is_ours = path.endswith(".rs") and "/registry/" not in path and Path(path).is_file()
    return Path(path).read_text().splitlines() if is_ours else []


def traced(program: Path, addresses: set[str]) -> Iterator[tuple[str, str]]:
    """Yields the addresses that stem from a line about traces, or were inlined into one."""
    ordered = sorted(addresses)
    # LLVM's is much faster on a large program.
    command = [shutil.which("llvm-addr2line") or "addr2line", "-a", "-i", "-e", str(program)]
    printed = subprocess.check_output(command, input="\n".join(ordered), text=True)
    stacks = re.split(r"^0x[0-9a-f]+\n", printed, flags=re.MULTILINE)[1:]
    for address, frames in zip(ordered, stacks, strict=True):
        for path, number in re.findall(r"^(.+?):([1-9]\d*)", frames, re.MULTILINE):
            for line in source(path)[int(number) - 1 : int(number)]:
                if TRACE_FILES.search(path) or TRACE_LINES.search(line):
                    yield address, f"{Path(path).name}:{number}"


def instructions(stack: ExitStack, folder: Path, options: argparse.Namespace) -> bool:
    program, stripped = options.programs / "coracle", folder / "coracle"
    # The addresses stay the same, and valgrind starts much sooner.
    subprocess.run(["strip", "--strip-debug", "-o", stripped, program], check=True)
    flags = "--tool=callgrind --instr-atstart=no --fair-sched=yes --dump-instr=yes "
    flags += "--dump-line=no --compress-pos=no --compress-strings=no"
    server: list[str | Path] = ["valgrind", *flags.split(), f"--log-file={folder}/log"]
    server += [f"--callgrind-out-file={folder}/counts", f"--vgdb-prefix={folder}/vgdb", stripped]
    endpoint, [pid] = start_cluster(stack, folder, program, server, 1, 3)
    vgdb = ["vgdb", f"--vgdb-prefix={folder}/vgdb", f"--pid={pid}"]
    counted = {}
    for number, name in enumerate(["put", "get"], 1):
        load = [options.programs / "coracle-bench", name, f"--endpoints={endpoint}", "--keys=500"]
        with ExitStack() as loading:
            child = start(loading, *load, "--clients=256", "--value=256", "--seconds=600")
            for pause, words in [(3, "instrumentation on"), (5, "zero"), (5, "dump")]:
                time.sleep(pause)
                subprocess.run(vgdb + words.split(), check=True, capture_output=True)
            if child.poll() is not None:
                sys.exit(f"the load of {name}s has ended early")
        subprocess.run([*vgdb, "instrumentation", "off"], check=True, capture_output=True)
        counted[name] = costs(folder / f"counts.{number}", stripped)
    stack.close()
    lines = dict(traced(program, {address for _, it in counted.values() for address in it}))
    verdicts = []
    for name, (total, by_address) in counted.items():
        by_line = Counter[str]()
        for address, line in lines.items():
            by_line[line] += by_address[address]
        print(f"{name}s: {total:,} instructions; most about traces: {by_line.most_common(5)}")
        if not (own := by_line.total()):
            sys.exit(f"{program} names no line about traces: use a release build of this checkout")
        verdicts.append(
            judge(f"tracing off, more instructions a {name}", own / (total - own) * 100, 1)
        )
    return all(verdicts)


def demo(timings: Path) -> bool:
    """Gives the console and traces the share of each crate's time that their files have of its
    lines. No dependency is built only for them."""
    data = re.search(r"const UNIT_DATA = (\[.*?\n\]);", timings.read_text(), re.DOTALL)
    if not data:
        sys.exit(f"{timings} is no report of cargo build --timings")
    units, added = json.loads(data[1]), 0.0
    for manifest in [*ROOT.glob("*/Cargo.toml"), *ROOT.glob("*/*/Cargo.toml")]:
        lines = Counter[bool]()
        for file in manifest.parent.glob("src/**/*.rs"):
            path = str(file.relative_to(ROOT))
            is_added = bool(TRACE_FILES.search(path) or CONSOLE_FILES.search(path))
            lines[is_added] += file.read_text().split("#[cfg(test)]\nmod tests")[0].count("\n")
        if lines[True]:
            name = re.findall(r'^name = "(.*)"', manifest.read_text(), re.MULTILINE)[0]
            took = sum(it["duration"] for it in units if it["name"] == name)
            print(f"{name}: {lines[True]} of {lines.total()} lines, of {took:.1f} s")
            added += took * lines[True] / lines.total()
    total = sum(it["duration"] for it in units)
    print(f"{added:.1f} of {total:.1f} s, without RocksDB, the link and the run")
    return judge("the first demo, longer", added / (total - added) * 100, 2)


def main() -> bool:
    parts = {it.__name__: it for it in (console, sampling, instructions)}
    parser = argparse.ArgumentParser(prog="./x bench observe", description=__doc__)
    parser.add_argument("--only", choices=parts, action="append", help="run this part")
    parser.add_argument("--rounds", type=int, help="number of rounds, instead of the default")
    parser.add_argument("--dir", default=".", help="directory on the disk under test")
    parser.add_argument("--programs", type=Path, help="folder of coracle and coracle-bench")
    parser.add_argument("--demo", type=Path, help="only judge this report of the demo's build")
    options = parser.parse_args()
    if options.demo:
        return demo(options.demo)
    if not options.programs:
        parser.error("pass --programs or --demo")
    options.programs, verdicts = options.programs.resolve(), []
    for name in options.only or parts:
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory("", "observe-", options.dir))
            verdicts.append(parts[name](stack, Path(folder).resolve(), options))
    return all(verdicts)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
