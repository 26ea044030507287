"""Moves a release's files to GitHub and back, and uploads them to registries.

No registry is a default. Each upload goes only where the caller says.
"""

import base64
import json
import os
from pathlib import Path
from urllib.parse import urlsplit

import image
import tools
from host import (
    CHECKOUT,
    expect,
    install,
    require,
    require_node,
    run,
    say,
    scratch_directory,
    write,
)
from release import Release

# The login for a registry of images. Without it, skopeo and Helm use their own.
USER, PASSWORD = "CORACLE_REGISTRY_USER", "CORACLE_REGISTRY_PASSWORD"

# From 6.1 on, it asks GitHub's workflow for its identity in place of a token. So does npm 11.5.1.
TWINE = ("twine==6.2.0",)


def draft(release: Release) -> None:
    """Drafts the release for the version's tag, which must exist."""
    require(gh="gh")
    options = ["--draft", "--verify-tag", f"--title={release.tag}"]
    files = [*release.listed(), release.sums]
    page = run("gh", "release", "create", release.tag, *options, *files, cwd=CHECKOUT)
    say(f"drafted {release.tag}: {page.strip()}")


def download(release: Release) -> None:
    """Fetches the files of the version's release."""
    require(gh="gh")
    run("gh", "release", "download", release.tag, "--dir", release.directory, cwd=CHECKOUT)
    say(f"downloaded {len(release.listed())} files into {release.directory}")


def push_image(release: Release, registry: str) -> None:
    """Pushes the images of all architectures as one, to REGISTRY/coracle:VERSION."""
    install("skopeo")
    name = f"{registry}/coracle:{release.version}"
    with scratch_directory() as scratch:
        options = ["--all", "--preserve-digests", "--retry-times=3"]
        options += _options(registry, scratch, "--authfile", "--dest-tls-verify=false")
        platforms = image.join(release.matching(release.image("*").name), scratch / "layout")
        places = [f"oci:{scratch}/layout", f"docker://{name}"]
        run("skopeo", "--insecure-policy", f"--tmpdir={scratch}", "copy", *options, *places)
    say(f"published {name} for {', '.join(platforms)}")


def push_chart(release: Release, registry: str) -> None:
    """Pushes the chart to REGISTRY/charts/coracle:VERSION, with REGISTRY/coracle as its image."""
    helm = run(CHECKOUT / "deploy/tool", "helm", live=True).strip()
    with scratch_directory() as scratch:
        options = _options(registry, scratch, "--registry-config", "--plain-http")
        run("tar", "--no-same-owner", "-xzf", release.verified("chart"), "-C", scratch)
        values, unset = scratch / "coracle/values.yaml", '\n  repository: ""\n'
        text = values.read_text(encoding="utf-8")
        expect(text.count(unset) == 1, "the chart's values.yaml should leave one repository empty")
        write(values, text.replace(unset, f'\n  repository: "{registry}/coracle"\n'))
        run(helm, "package", scratch / "coracle", "--destination", scratch)
        archive = scratch / release.file("chart").name
        run(helm, "push", archive, f"oci://{registry}/charts", *options)
    say(f"published oci://{registry}/charts/coracle:{release.version}")


def upload_wheels(release: Release, registry: str) -> None:
    """Uploads the wheels of all platforms."""
    wheels = release.matching("*.whl")
    options = ["--non-interactive", "--disable-progress-bar", f"--repository-url={registry}"]
    run(tools.python(TWINE) / "twine", "upload", *options, *wheels)
    say(f"published {len(wheels)} wheels at {registry}")


def upload_npm(release: Release, registry: str) -> None:
    """Uploads the npm package."""
    require_node()
    run("npm", "publish", f"--registry={registry}", release.verified("npm"), live=True)
    say(f"published {release.file('npm').name} at {registry}")


UPLOADS = {"image": push_image, "chart": push_chart, "wheel": upload_wheels, "npm": upload_npm}


def _options(registry: str, scratch: Path, login_option: str, plain_option: str) -> list[str]:
    """Returns a tool's options for the login, and for plain HTTP if the registry is local."""
    expect("://" not in registry, f"give --registry as HOST[:PORT][/PATH], not as {registry}")
    address = urlsplit(f"//{registry}")
    options = [plain_option] if address.hostname == "127.0.0.1" else []
    user, password = os.environ.get(USER), os.environ.get(PASSWORD)
    expect(bool(user) == bool(password), f"set both {USER} and {PASSWORD}, or neither")
    if user:
        # In a file, because errors and the list of processes show the command line.
        login = {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}
        write(scratch / "login.json", json.dumps({"auths": {address.netloc: login}}), 0o600)
        options.append(f"{login_option}={scratch}/login.json")
    return options
