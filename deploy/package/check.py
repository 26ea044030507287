"""Lists the checks of a release's files, runs them, and prints the verdicts."""

import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import bare_image
import chart
import check_chart
import check_clients
import check_container
import check_pods
import check_scaling
import check_system
from host import CHECKOUT, HERE, Failure, expect, say, scratch_directory
from kubernetes import Subject
from release import Release, version_of

Checks = dict[str, Callable[[], None]]


def of_packages(
    formats: Sequence[str], previous: Release, release: Release, bench: Path | None
) -> Checks:
    """Returns the checks of some formats. The .deb is upgraded under the load of `bench`."""
    checks: Checks = {}
    for kind in formats:
        upgrade = f"{kind}: upgrade from {previous.version}"
        if kind in check_system.PROCEDURES:
            load = bench if kind == "deb" else None
            checks[f"{kind}: install, remove"] = partial(check_system.installation, kind, release)
            name = upgrade + (" under load" if load else "")
            checks[name] = partial(check_system.upgrade, kind, previous, release, load)
        if kind == "deb":
            checks["deb: keys as systemd credentials"] = partial(check_system.encryption, release)
        if kind == "rpm":
            checks["rpm: run on glibc 2.28"] = partial(check_container.oldest_glibc, release)
        if kind == "image":
            checks["image: run"] = partial(check_container.image_installation, release)
            checks[upgrade] = partial(check_container.image_upgrade, previous, release)
        if kind == "chart":
            checks["chart: render"] = partial(chart.check, release)
        if kind == "chart" and "image" in formats:
            checks |= on_kubernetes(partial(_released, release))
    return checks


def on_kubernetes(subject: Callable[[Path], Subject]) -> Checks:
    """Returns the checks of the chart with an image. `subject` gets a directory for its files."""

    def run(check: Callable[[Subject], None]) -> None:
        with scratch_directory() as scratch:
            check(subject(scratch))

    checks = {
        "procedures": check_chart.life_cycle,
        "credentials and keys": check_pods.secured,
        "restore and standby": check_pods.backups,
        "autoscaler and guard": check_scaling.guard,
        "3, 6, 3 and 6 pods": check_scaling.under_load,
    }
    return {f"kubernetes: {name}": partial(run, check) for name, check in checks.items()}


def _released(release: Release, scratch: Path) -> Subject:
    image = check_container.unpack(release, scratch)
    program = Path(str(image.base) + image.program())
    return Subject(release.verified("chart"), release.verified("image"), program)


def unreleased(program: Path, scratch: Path) -> Subject:
    """Returns the checkout's chart, with an image of any build of the program."""
    config = json.loads((HERE / "files/image.json").read_text())
    bare_image.make(f"coracle:{version_of(program)}", program, config, scratch / "image.tar")
    return Subject(CHECKOUT / "deploy/chart", scratch / "image.tar", program)


def of_clients(formats: Sequence[str], release: Release, server: check_clients.Server) -> Checks:
    """Returns the checks of the wheel and the npm package."""
    checks = {"wheel": check_clients.wheel, "npm": check_clients.npm}
    return {f"{kind}: install, example": partial(checks[kind], release, server) for kind in formats}


def run_all(checks: Checks) -> None:
    """Runs every check, even after one has failed."""
    verdicts, failed = [], 0
    for name, check in checks.items():
        say(f"checking {name}")
        start, verdict = time.monotonic(), "passed"
        try:
            check()
        except Failure as error:
            say(f"{name} failed: {error}")
            verdict, failed = "FAILED", failed + 1
        verdicts.append(f"{name:<40} {time.monotonic() - start:5.0f} s  {verdict}")
    print("\n".join(verdicts))
    expect(not failed, f"{failed} of {len(checks)} checks failed")
