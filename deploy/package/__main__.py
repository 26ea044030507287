"""Builds, packs and checks a release of Coracle.

parts, which always run in this order (default: build pack check):
  build    compile the program and the clients' modules for glibc 2.28 and later
  arrange  rearrange the compiled program by a profile, with BOLT; `build` includes this
  pack     make the packages and SHA256SUMS
  check    install, run, upgrade and remove each package on test machines; needs root,
           except for the chart, the wheel and the npm package
  source   check `cargo install --git`, and the client as a git dependency
  scaling  check only the chart's autoscaling, with 3, 6, 3 and 6 pods under load; with
           --program it builds nothing
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import arrange
import build
import check
import check_clients
import check_scaling
import check_source
import modules
import pack
import release
import target
from host import CHECKOUT, MACHINE, Failure, expect, install, say

PARTS = ("build", "arrange", "pack", "check", "source", "scaling")


def _path(text: str) -> Path:
    if not os.path.exists(text):
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return Path(text).resolve()


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "./x package", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART")
    add("--only", metavar="A,B", help=f"formats: {', '.join(release.FORMATS)}")
    add("--dist", metavar="DIR", type=Path, default=CHECKOUT / "dist", help="default: dist")
    add(
        "--program",
        metavar="FILE",
        type=_path,
        help="use this program, and the coracle-jepsen beside it, instead of building them",
    )
    add(
        "--modules",
        metavar="DIR",
        type=_path,
        help="pack the libraries that cargo left in this directory instead of building them",
    )
    add(
        "--endpoint",
        metavar="HOST:PORT",
        help="check the wheel and the npm package against this node of a scratch cluster "
        "(default: start the program)",
    )
    add(
        "--previous",
        metavar="PATH",
        type=_path,
        help="the release before: a directory with its packages and SHA256SUMS, or its program "
        f"(default: build commit {release.PREVIOUS_COMMIT})",
    )
    add("--bench", metavar="FILE", type=_path, help="coracle-bench (default: build it)")
    how = parser.add_mutually_exclusive_group().add_argument
    how("--profile", metavar="FILE", type=_path, help="arrange by this profile, without training")
    how("--plain", action="store_true", help="do not arrange the program")
    options = parser.parse_args()
    options.dist = options.dist.resolve()
    options.parts = options.parts or ("build", "pack", "check")
    # The chart is the same for all architectures, so only one of them makes it.
    usual = [kind for kind in release.FORMATS if kind != "chart" or MACHINE == "x86_64"]
    options.only = options.only.split(",") if options.only else usual
    for given, known in ((options.parts, PARTS), (options.only, release.FORMATS)):
        for name in set(given) - set(known):
            parser.error(f"`{name}` is not one of {', '.join(known)}")
    options.servers = [kind for kind in options.only if kind in release.SERVER_FORMATS]
    options.clients = [kind for kind in options.only if kind in release.CLIENT_FORMATS]
    return options


def _build(options: argparse.Namespace) -> None:
    starts_node = "check" in options.parts and not options.endpoint and target.system() == "glibc"
    has_program = (options.servers or starts_node) and not options.program
    if has_program:
        build.checkout()
    if set(options.servers) - {"image", "chart"} and not options.program:
        build.harness()
    if options.clients and not options.modules:
        modules.checkout()
    # This comes last, so that nothing is left to compile if it fails.
    if has_program:
        _arrange(options, build.bench)


def _arrange(options: argparse.Namespace, bench: Callable[[], Path]) -> None:
    expect(build.PLAIN.is_file(), f"{build.PLAIN} is missing: run `./x package build`")
    obstacle = arrange.obstacle(trains=not options.profile)
    if reason := "--plain was given" if options.plain else obstacle:
        build.unarranged(reason)
    else:
        build.arranged(options.profile, lambda: options.bench or bench())


def _pack(options: argparse.Namespace) -> None:
    program = options.program or build.PROGRAM
    is_built = program.is_file() or not options.servers
    expect(is_built, f"{program} is missing: run `./x package build`")
    current = pack.begin(options.dist)
    if options.servers:
        pack.current(program, current, options.servers)
    for kind in options.clients:
        pack.client(kind, modules.file(options.modules or modules.DIRECTORY, kind), current)


def _client_checks(options: argparse.Namespace) -> check.Checks:
    program = None if target.system() == "macos" else options.program or build.PROGRAM
    server = check_clients.Server(options.endpoint, program)
    return check.of_clients(options.clients, release.in_directory(options.dist), server)


def _package_checks(options: argparse.Namespace) -> check.Checks:
    current = release.in_directory(options.dist)
    for kind in options.only:
        current.verified(kind)
    installed = [kind for kind in options.servers if kind != "chart"]
    if not installed:
        return check.of_packages(options.servers, current, current, None)
    install("curl", "procps")
    if options.previous and options.previous.is_dir():
        previous = release.in_directory(options.previous)
    else:
        program = options.previous or build.commit(release.PREVIOUS_COMMIT)
        previous = pack.previous(program, installed)
    expect(previous.version != current.version, f"both releases have version {current.version}")
    bench = (options.bench or build.bench()) if "deb" in installed else None
    return check.of_packages(options.servers, previous, current, bench)


def _run(options: argparse.Namespace) -> None:
    needs_root = "check" in options.parts and set(options.servers) - {"chart"}
    expect(
        os.geteuid() == 0 or not needs_root,
        "`check` creates namespaces: run it as root, or run only `./x package build pack`",
    )
    if "build" in options.parts:
        _build(options)
    elif "arrange" in options.parts:
        _arrange(options, lambda: build.BENCH if build.BENCH.is_file() else build.bench())
    if "pack" in options.parts:
        _pack(options)
    checks = _package_checks(options) | _client_checks(options) if "check" in options.parts else {}
    if "source" in options.parts:
        checks["source: cargo install --git"] = check_source.program
        checks["source: the client as a git dependency"] = check_source.client
    if "scaling" in options.parts:
        program = options.program or build.PROGRAM
        expect(program.is_file(), f"{program} is missing: pass --program, or add the part `build`")
        chart = CHECKOUT / "deploy/chart"
        checks["scaling: autoscaler and guard"] = partial(check_scaling.guard, chart)
        checks["scaling: 3, 6, 3 and 6 pods"] = partial(check_scaling.under_load, chart, program)
    if checks:
        check.run_all(checks)


def main() -> int:
    """Runs the command line, and returns the exit code."""
    # Packed files get their modes from this.
    os.umask(0o022)
    # Ends the test machines, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _run(_parse())
    except Failure as error:
        say(str(error))
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
