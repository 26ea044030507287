"""Runs real programs on the Python and Node.js clients while their cluster loses a leader."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import suites
import testbed
import web
import workers
from process import Failure

# Takes the server program and an empty directory, and returns a summary.
Check = Callable[[Path, Path], str]


def _on_cluster(check: Callable[[testbed.Testbed], str]) -> Check:
    def run(program: Path, directory: Path) -> str:
        with testbed.start(program, directory) as started:
            return check(started)

    return run


FRAMEWORKS: dict[str, Check] = {
    **{
        f"gunicorn-{worker}": _on_cluster(partial(web.gunicorn, worker=worker))
        for worker in ("sync", "gthread", "gevent")
    },
    "uvicorn": _on_cluster(web.uvicorn),
    "celery": _on_cluster(workers.celery),
    "eventlet": _on_cluster(workers.eventlet),
    "django": _on_cluster(suites.django),
    "express": _on_cluster(web.express),
    "keyv": _on_cluster(suites.keyv),
    "jest": _on_cluster(suites.jest),
}
VERSIONS: dict[str, Check] = {
    **{f"python-{each}": partial(suites.python_package, each) for each in suites.PYTHON_VERSIONS},
    **{f"node-{each}": partial(suites.node_package, each) for each in suites.NODE_VERSIONS},
}
CHECKS = FRAMEWORKS | VERSIONS
GROUPS = {
    "frameworks": list(FRAMEWORKS),
    "gunicorn": [name for name in FRAMEWORKS if name.startswith("gunicorn-")],
    "versions": list(VERSIONS),
}


def _parse() -> tuple[list[str], Path]:
    parser = argparse.ArgumentParser("./x clients", description=__doc__)
    known = ", ".join([*GROUPS, *CHECKS])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{known} (default: frameworks)")
    given = parser.parse_args().names or ["frameworks"]
    names = list(dict.fromkeys(name for each in given for name in GROUPS.get(each, [each])))
    for name in set(names) - set(CHECKS):
        parser.error(f"`{name}` is not one of {known}")
    program = shutil.which(os.environ.get("CORACLE_PROGRAM", ""))
    if not program:
        parser.error("CORACLE_PROGRAM must name the `coracle` program: ./x clients sets it")
    return names, Path(program).resolve()


def _run(name: str, program: Path) -> str | None:
    """Runs a check and prints its row. Returns what failed, and then keeps the logs."""
    directory = Path(tempfile.mkdtemp(prefix=f"coracle-{name}-"))
    start, failure = time.monotonic(), None
    try:
        summary = CHECKS[name](program, directory)
    except (Failure, OSError, subprocess.TimeoutExpired) as error:
        failure, summary = f"{name}: {error}", f"logs are in {directory}"
    finally:
        for data in directory.glob("node[0-9]/") if failure else [directory]:
            shutil.rmtree(data)
    _row(name, "FAILED" if failure else "ok", f"{time.monotonic() - start:.0f}", summary)
    return failure


def _row(name: str, result: str, seconds: str, summary: str) -> None:
    print(f"{name:<17} {result:<7} {seconds:>7}  {summary}", flush=True)


def main() -> int:
    """Runs the named checks. Returns 1 if any failed."""
    names, program = _parse()
    # Children have sessions of their own, so only unwinding ends them.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    _row("CHECK", "RESULT", "SECONDS", "SUMMARY")
    failures = [failure for name in names if (failure := _run(name, program))]
    for failure in failures:
        print(f"\n{failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
