"""Keeps a cluster busy during an upgrade, with two long-lived clients.

`coracle-bench` counts failed requests, but overwrites its keys. `coracle import` writes each key
once, so that all can be read back, but it retries requests that fail.
"""

import json
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster import ENDPOINTS, Cluster
from host import Word, expect, retry, run, say
from machine import TIMEOUT

# Low enough for three nodes and their clients on two cores.
REQUESTS_PER_SECOND = 100
RECORDS_PER_SECOND = 100

# coracle-bench reports only at its end, so it runs repeatedly for this long.
BENCH_SECONDS = 30


@contextmanager
def running(cluster: Cluster, bench: Path, scratch: Path) -> Iterator[None]:
    """Runs the load during a block, and expects no failed request."""
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        requests = pool.submit(_request, cluster, bench, scratch / "bench.json", stop)
        importing = cluster.machines[0].command(*cluster.command("import", "-", "--format", "tsv"))
        records = pool.submit(import_records, importing, stop)
        try:
            retry(lambda: cluster.coracle("get", f"check/load/{3 * RECORDS_PER_SECOND}"), 60)
            yield
        finally:
            stop.set()
        summary, written = requests.result(), records.result()
    cluster.written |= written
    say(f"  {summary}; {len(written)} more writes to read back")


def _request(cluster: Cluster, bench: Path, report: Path, stop: threading.Event) -> str:
    options = [f"--endpoints={ENDPOINTS}", f"--rate={REQUESTS_PER_SECOND}", "--clients=64"]
    options += [f"--seconds={BENCH_SECONDS}", "--warmup=0", "--keys=100", f"--json={report}"]
    rows = []
    while not stop.is_set():
        output = run(*cluster.network.enter, bench, "mixed", *options, timeout=TIMEOUT)
        rows += json.loads(report.read_text())["rows"]
        # A request that falls due at the end of a run is counted, but never sent.
        errors = {error for row in rows for error in row["errors"]} - {"not started"}
        expect(not errors, f"requests failed during the upgrade:\n{output}")
    expect(rows, "coracle-bench sent no request")
    count = sum(row["per_second"] for row in rows) * BENCH_SECONDS
    slowest = max(row["latency_us"]["max"] for row in rows) / 1000
    return f"{count:.0f} requests, none failed, the slowest took {slowest:.0f} ms"


def import_records(command: Sequence[Word], stop: threading.Event) -> dict[str, str]:
    """Feeds new records to a `coracle import` until `stop` is set, and returns them."""
    written: dict[str, str] = {}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as process:
        assert process.stdin
        with suppress(BrokenPipeError):
            while not stop.wait(1 / RECORDS_PER_SECOND):
                key, value = f"check/load/{len(written)}", f"{len(written):0100}"
                process.stdin.write(f"{key}\t{value}\n".encode())
                written[key] = value
        _, errors = process.communicate()
    expect(process.returncode == 0, f"coracle import failed:\n{errors.decode()}")
    return written
