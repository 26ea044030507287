"""Makes the Helm chart's archive, and checks that it is complete."""

from pathlib import Path

from host import CHECKOUT, expect, run
from payload import Payload
from release import Release


def make(payload: Payload, scratch: Path, output: Path) -> None:
    """Writes the chart, with the program's version."""
    versions = ["--version", payload.version, "--app-version", payload.version]
    run(_helm(), "package", CHECKOUT / "deploy/chart", *versions, "--destination", scratch)
    [archive] = scratch.glob("*.tgz")
    output.write_bytes(archive.read_bytes())


def check(release: Release) -> None:
    """Renders the archive, which needs the files that the chart only links to."""
    archive = release.verified("chart")
    values = "--set=insecure=true,monitoring.enabled=true,image.repository=coracle"
    run(_helm(), "lint", archive, values)
    rendered = run(_helm(), "template", "coracle", archive, values)
    for text in (f"coracle:{release.version}", "kind: StatefulSet", "coracle_problem"):
        expect(text in rendered, f"{archive} renders nothing with `{text}`")


def _helm() -> str:
    return run(CHECKOUT / "deploy/tool", "helm", live=True).strip()
