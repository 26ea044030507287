"""Publishes the image and the chart to a registry on this machine, and fetches them again."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import publish
from host import ARCHITECTURES, CHECKOUT, expect, retry, run, scratch_directory, write
from release import Release


def image(release: Release) -> None:
    """Expects that each architecture gets its own image under the one name."""
    with scratch_directory() as scratch, _registry(scratch) as registry:
        publish.push_image(release, registry)
        name = f"docker://{registry}/coracle:{release.version}"
        for machine, architecture in ARCHITECTURES.items():
            if not release.image(machine).exists():
                continue
            skopeo = ["skopeo", "--insecure-policy", f"--override-arch={architecture}"]
            copy = scratch / architecture
            run(*skopeo, "copy", "--src-tls-verify=false", name, f"dir:{copy}")
            packed = run(*skopeo, "inspect", "--raw", f"oci-archive:{release.image(machine)}")
            is_same = (copy / "manifest.json").read_text() == packed
            expect(is_same, f"{architecture} does not get the image in {release.image(machine)}")


def chart(release: Release) -> None:
    """Expects that Helm gets the chart that was packed, with the registry's image as its default."""
    helm = run(CHECKOUT / "deploy/tool", "helm", live=True).strip()
    with scratch_directory() as scratch, _registry(scratch) as registry:
        publish.push_chart(release, registry)
        name, packed = f"oci://{registry}/charts/coracle", release.file("chart")
        run(helm, "pull", name, f"--version={release.version}", "--plain-http", cwd=scratch)
        render = [helm, "template", "--set=insecure=true,monitoring.enabled=true"]
        wanted = run(*render, packed, f"--set=image.repository={registry}/coracle")
        expect(run(*render, scratch / packed.name) == wanted, f"{name} differs from {packed}")


@contextmanager
def _registry(scratch: Path) -> Iterator[str]:
    """Provides the address of an empty registry, with a path as for an owner."""
    program = run(CHECKOUT / "deploy/tool", "docker-registry", live=True).strip()
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    storage = {"filesystem": {"rootdirectory": str(scratch / "registry")}}
    settings = {"version": "0.1", "storage": storage, "http": {"addr": address}}
    write(scratch / "registry.json", json.dumps(settings))
    with (scratch / "registry.log").open("wb") as log:
        command = [program, "serve", str(scratch / "registry.json")]
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        retry(lambda: run("curl", "-fsS", "--noproxy", "*", f"http://{address}/v2/"), 60)
        yield f"{address}/owner"
    finally:
        process.kill()
        process.wait()
