"""Lists the checks of a release's files, runs them, and prints the verdicts."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import chart
import check_chart
import check_clients
import check_container
import check_pods
import check_scaling
import check_system
from host import Failure, expect, say, scratch_directory
from release import Release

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
            checks["chart: on an API server"] = partial(check_chart.life_cycle, release)
            checks["chart: autoscaler and guard"] = partial(
                check_scaling.guard, release.verified("chart")
            )
        if kind == "chart" and "image" in formats:
            checks["chart: pods without credentials"] = partial(check_pods.insecure, release)
            checks["chart: pods with credentials"] = partial(check_pods.secured, release)
            checks["chart: 3, 6, 3 and 6 pods under load"] = partial(_scale_image, release)
    return checks


def _scale_image(release: Release) -> None:
    with scratch_directory() as scratch:
        image = check_container.unpack(release, scratch)
        program = Path(str(image.base) + image.program())
        check_scaling.under_load(release.verified("chart"), program)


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
