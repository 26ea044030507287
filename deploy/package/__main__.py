"""Builds, packs and checks a release of Coracle.

parts, which always run in this order (default: build pack check):
  build    compile the program and the clients' modules for glibc 2.28 and later
  arrange  rearrange the compiled program by a profile, with BOLT; `build` includes this
  pack     make the packages and SHA256SUMS
  check    install, run, upgrade and remove each package on test machines; needs root,
           except for the wheel and the npm package. Without the image, the chart is only rendered
  source   check `cargo install --git`, also on a full disk, and the client as a git dependency
  cluster  check only the checkout's chart, on a Kubernetes; needs root, and takes any build
           as --program
  alpine   build, pack and check the wheel and the npm package for musl; needs Docker or Podman
  merge    join the directories of --from into one release, and check what is joined
  proxy    check the Go module with its own requirements, from Go's module proxy
  draft    draft a release on GitHub with the files
  download fetch the files of this version's release from GitHub
  publish  upload the formats of --only to --registry
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import alpine
import arrange
import build
import check
import check_clients
import check_publish
import check_source
import go_module
import machine
import merge
import modules
import pack
import publish
import release
import source
import target
from host import (
    CACHE,
    CHECKOUT,
    MACHINE,
    Failure,
    empty_directory,
    expect,
    install,
    require_node,
    run,
    say,
)

PARTS = (
    *("build", "arrange", "pack", "check", "source", "cluster"),
    *("alpine", "merge", "proxy", "draft", "download", "publish"),
)
# These formats are the same for all architectures, so only one of them makes them.
PORTABLE = ("chart", "go")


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
    add(
        "--from",
        dest="platforms",
        metavar="DIR",
        type=_path,
        nargs="+",
        default=[],
        help="the packages of earlier runs, for `merge`; checks start the program of their tarball",
    )
    add(
        "--container",
        action="store_true",
        help="in a container without systemd: rearrange its cgroups for the checks on Kubernetes",
    )
    add("--tag", help="fail unless this is the version's tag, and `merge` gets every platform")
    add("--repository", metavar="URL", help="for `merge`: the npm package's source repository")
    add(
        "--registry",
        help="for `publish`: a URL for wheel and npm; HOST[/PATH] for image and chart, with the "
        f"login in ${publish.USER} and ${publish.PASSWORD}",
    )
    how = parser.add_mutually_exclusive_group().add_argument
    how("--profile", metavar="FILE", type=_path, help="arrange by this profile, without training")
    how("--plain", action="store_true", help="do not arrange the program")
    options = parser.parse_args()
    options.dist = options.dist.resolve()
    options.parts = options.parts or ("build", "pack", "check")
    uploads = set((options.only or "").split(","))
    if "publish" in options.parts and not (options.registry and uploads <= set(publish.UPLOADS)):
        parser.error(f"`publish` needs --registry, and --only with {', '.join(publish.UPLOADS)}")
    if "merge" in options.parts and not options.platforms:
        parser.error("`merge` needs --from, with the directory of each platform's packages")
    usual = [kind for kind in release.FORMATS if kind not in PORTABLE or MACHINE == "x86_64"]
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
        say("a first build of all formats takes up to three hours of processor time")
        if MACHINE == "x86_64" and not options.plain and arrange.obstacle():
            build.install_bolt()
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
    if "go" in options.only:
        pack.go(current)


def _program(options: argparse.Namespace) -> Path:
    """Returns the program that serves the checks of the clients."""
    if options.program or not options.platforms:
        return Path(options.program or build.PROGRAM)
    parts = [release.in_directory(directory) for directory in options.platforms]
    tarballs = [part.verified("tarball") for part in parts if part.file("tarball").exists()]
    expect(tarballs, f"--from has no tarball for {MACHINE}: add its directory, or pass --program")
    directory = empty_directory(CACHE / "unpacked")
    run("tar", "--no-same-owner", "--strip-components=1", "-xzf", tarballs[0], "-C", directory)
    return directory / "bin/coracle"


def _client_checks(options: argparse.Namespace) -> check.Checks:
    current = release.in_directory(options.dist)
    program = None if target.system() == "macos" else _program(options)
    server = check_clients.Server(options.endpoint, program)
    checks = check.of_clients(options.clients, current, server)
    if "go" in options.only and program:
        checks["go: test outside the checkout"] = partial(go_module.check, current, program)
    return checks


def _registry_checks(formats: list[str], current: release.Release) -> check.Checks:
    checks = {"image": check_publish.image, "chart": check_publish.chart}
    return {f"{it}: publish, fetch": partial(checks[it], current) for it in checks if it in formats}


def _merge(options: argparse.Namespace, merged: release.Release) -> check.Checks:
    """Merges the platforms, and returns the checks of what none of them has made alone."""
    parts = [release.in_directory(directory) for directory in options.platforms]
    merge.join(parts, merged, options.repository)
    if missing := ", ".join(merge.missing(merged)):
        expect(not options.tag, f"{options.tag} lacks {missing}: give --from every platform")
        say(f"warning: {merged.directory} is not for release: it lacks {missing}")
    formats = [kind for kind in ("image", "chart", "npm") if merged.file(kind).exists()]
    checks = _registry_checks(formats, merged)
    if "npm" in formats:
        server = check_clients.Server(options.endpoint, _program(options))
        checks |= check.of_clients(["npm"], merged, server)
    return checks


def _publish(options: argparse.Namespace, current: release.Release) -> None:
    if "draft" in options.parts:
        publish.draft(current)
    if "download" in options.parts:
        publish.download(current)
    if "publish" in options.parts:
        for kind in options.only:
            publish.UPLOADS[kind](current, options.registry)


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
    current = release.Release(options.dist, source.version(CHECKOUT))
    is_tag_right = options.tag in (None, "", current.tag)
    expect(is_tag_right, f"the tag is {options.tag}, but Cargo.toml needs {current.tag}")
    needs_root = "check" in options.parts and set(options.servers) - {"chart"}
    expect(
        os.geteuid() == 0 or not needs_root,
        "`check` creates namespaces: run it as root, or run only `./x package build pack`",
    )
    if "npm" in options.only and {"pack", "check"} & set(options.parts):
        require_node()
    if options.container:
        machine.vacate_container()
    if "build" in options.parts:
        _build(options)
    elif "arrange" in options.parts:
        _arrange(options, lambda: build.BENCH if build.BENCH.is_file() else build.bench())
    if "pack" in options.parts:
        _pack(options)
    checks: check.Checks = {}
    if "check" in options.parts:
        checks = _package_checks(options) | _client_checks(options)
        checks |= _registry_checks(options.only, release.in_directory(options.dist))
    if "source" in options.parts:
        checks["source: cargo install --git"] = check_source.program
        checks["source: the client as a git dependency"] = check_source.client
    if "cluster" in options.parts:
        program = options.program or build.PROGRAM
        expect(program.is_file(), f"{program} is missing: pass --program, or add the part `build`")
        checks |= check.on_kubernetes(partial(check.unreleased, program))
    if "alpine" in options.parts:
        alpine.make(_program(options), options.dist)
    if "merge" in options.parts:
        checks |= _merge(options, current)
    if "proxy" in options.parts:
        test = partial(go_module.check_requirements, current, _program(options))
        checks["go: test with its own requirements"] = test
    if checks:
        check.run_all(checks)
    _publish(options, current)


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
