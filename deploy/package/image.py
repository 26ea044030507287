"""Makes the container image: one archive that is both an OCI layout and a `docker save` file.

The image has no shell. A container must listen beyond loopback, so its node starts only with
credentials, which user 10001 must be able to read, or with --insecure.
"""

import json
import shutil
import tarfile
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import debian
from deb import LIBRARY_PACKAGES
from host import HERE, architecture, run, sha256, write
from payload import DOCUMENTS, Payload
from release import LICENSE, SUMMARY

# base-files: /etc/os-release, for vulnerability scanners. libgcc-s1: libc loads it for backtraces.
# ca-certificates: buckets, and the keys of JWT issuers.
PACKAGES = ("base-files", "libc6", "libgcc-s1", "ca-certificates")

USER = 10001
DATA = "var/lib/coracle"
MEDIA = "application/vnd.oci.image"


def make(payload: Payload, scratch: Path, output: Path) -> None:
    """Writes the image, named `coracle:VERSION`."""
    root, layout = scratch / "root", scratch / "layout"
    _install_debian(payload, scratch / "packages", root)
    _install_coracle(payload, root)
    (layout / "blobs/sha256").mkdir(parents=True)

    _archive(root, scratch / "layer.tar", payload.time)
    run("gzip", "--keep", "--no-name", scratch / "layer.tar")
    layer = _add_blob(layout, scratch / "layer.tar.gz", "layer.v1.tar+gzip")
    config = _add_json(layout, _config(payload, sha256(scratch / "layer.tar")), "config.v1+json")
    manifest = {"schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json"}
    entry = _add_json(layout, manifest | {"config": config, "layers": [layer]}, "manifest.v1+json")

    name = f"coracle:{payload.version}"
    entry["annotations"] = {
        "io.containerd.image.name": f"docker.io/library/{name}",
        "org.opencontainers.image.ref.name": payload.version,
    }
    docker = {"Config": _blob_path(config), "RepoTags": [name], "Layers": [_blob_path(layer)]}
    write(layout / "oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}))
    write(layout / "index.json", json.dumps(_index([entry])))
    write(layout / "manifest.json", json.dumps([docker]))
    _archive(layout, output, payload.time)


def join(archives: Sequence[Path], layout: Path) -> list[str]:
    """Makes a layout with one image for the archives' architectures, and returns their names."""
    layout.mkdir()
    entries = []
    for archive in archives:
        run("tar", "--no-same-owner", "-xf", archive, "-C", layout)
        [entry] = json.loads((layout / "index.json").read_text())["manifests"]
        manifest = json.loads((layout / _blob_path(entry)).read_text())
        config = json.loads((layout / _blob_path(manifest["config"])).read_text())
        del entry["annotations"]
        entries.append(entry | {"platform": {key: config[key] for key in ("architecture", "os")}})
    joined = _add_json(layout, _index(entries), "index.v1+json")
    write(layout / "index.json", json.dumps(_index([joined])))
    return [entry["platform"]["architecture"] for entry in entries]


def _index(entries: list[dict[str, Any]]) -> dict[str, Any]:
    return {"schemaVersion": 2, "mediaType": f"{MEDIA}.index.v1+json", "manifests": entries}


def _install_debian(payload: Payload, downloads: Path, root: Path) -> None:
    """Unpacks packages without running their scripts, and records them as dpkg would."""
    names = {*PACKAGES, *(LIBRARY_PACKAGES[name] for name in payload.needs.libraries)}
    status = []
    for package in debian.download(sorted(names), downloads):
        listing = run("dpkg-deb", "--vextract", package, root).splitlines()
        paths = "".join(f"{line[1:].rstrip('/') or '/.'}\n" for line in listing)
        write(root / f"var/lib/dpkg/info/{package.name.partition('_')[0]}.list", paths)
        status.append(run("dpkg-deb", "--field", package) + "Status: install ok installed\n")
    write(root / "var/lib/dpkg/status", "\n".join(status))
    authorities = sorted(root.glob("usr/share/ca-certificates/mozilla/*.crt"))
    bundle = "".join(file.read_text().rstrip() + "\n" for file in authorities)
    write(root / "etc/ssl/certs/ca-certificates.crt", bundle)
    write(root / "etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")
    (root / "tmp").chmod(0o1777)


def _install_coracle(payload: Payload, root: Path) -> None:
    (root / "usr/local/bin").mkdir(parents=True)
    shutil.copy(payload.directory / "bin/coracle", root / "usr/local/bin")
    for file in (payload.directory / DOCUMENTS).glob("*LICENSE*"):
        write(root / "usr" / DOCUMENTS / file.name, file.read_text())
    users = (
        "root:x:0:0:root:/root:/usr/sbin/nologin\n"
        f"coracle:x:{USER}:{USER}:Coracle node:/{DATA}:/usr/sbin/nologin\n"
    )
    write(root / "etc/passwd", users)
    write(root / "etc/group", f"root:x:0:\ncoracle:x:{USER}:\n")
    (root / DATA).mkdir(mode=0o700)


def _config(payload: Payload, layer_checksum: str) -> dict[str, Any]:
    created = datetime.fromtimestamp(payload.time, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    labels = {
        "title": "coracle",
        "description": SUMMARY,
        "licenses": LICENSE,
        "version": payload.version,
        "revision": payload.revision,
    }
    config = json.loads((HERE / "files/image.json").read_text())
    config["Labels"] = {f"org.opencontainers.image.{name}": text for name, text in labels.items()}
    return {
        "created": created,
        "architecture": architecture(),
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_checksum}"]},
        "history": [{"created": created, "created_by": "./x package"}],
    }


def _archive(directory: Path, output: Path, time: int) -> None:
    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = USER if entry.name == DATA else 0
        entry.uname = entry.gname = ""
        entry.mtime = time
        return entry

    with tarfile.open(output, "w") as archive:
        for path in sorted(directory.iterdir()):
            archive.add(path, path.name, filter=normalize)


def _add_json(layout: Path, value: object, media: str) -> dict[str, Any]:
    write(layout / "blob", json.dumps(value))
    return _add_blob(layout, layout / "blob", media)


def _add_blob(layout: Path, file: Path, media: str) -> dict[str, Any]:
    """Moves a file into the layout, and returns its descriptor."""
    digest, size = f"sha256:{sha256(file)}", file.stat().st_size
    descriptor = {"mediaType": f"{MEDIA}.{media}", "digest": digest, "size": size}
    file.rename(layout / _blob_path(descriptor))
    return descriptor


def _blob_path(descriptor: dict[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"
