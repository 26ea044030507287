"""Checks the image, and the .rpm on glibc 2.28, with each node as the first process of a root."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import elf
import network
import rpm
import toolchain
from cluster import DATA, NUMBERS, SEEDS, Cluster
from host import Failure, expect, install, retry, run, scratch_directory
from machine import Boot, Machine
from release import Release

# Stands in for the packages of RHEL 8 that ours depends on.
SYSTEM_SPEC = """\
Name: system
Version: 1
Release: 1
Summary: What the root provides
License: none
Provides: /bin/sh /usr/sbin/groupadd /usr/sbin/useradd rtld(GNU_HASH)
{provides}
%description
%files
"""


def image_installation(release: Release) -> None:
    """Runs a cluster from the image, and then one node for development."""
    with scratch_directory() as scratch:
        boot = unpack(release, scratch)
        expect(boot.user != 0 and boot.group != 0, "the image runs as root")
        database = ["dpkg-query", f"--admindir={boot.base}/var/lib/dpkg", "--show"]
        run(*database, "libc6", "ca-certificates")
        bundle = (boot.base / "etc/ssl/certs/ca-certificates.crt").read_text()
        expect("BEGIN CERTIFICATE" in bundle, "the image trusts no CA")
        _use(boot, release, scratch)
        _use_for_development(boot, scratch)


def image_upgrade(previous: Release, release: Release) -> None:
    """Replaces the containers of a running cluster one by one, and keeps their volumes."""
    with scratch_directory() as scratch:
        old, new = unpack(previous, scratch), unpack(release, scratch)
        with _containers(old, scratch) as (cluster, machines):
            cluster.initialize()
            cluster.expect_version(previous.version)
            active, _ = cluster.format_versions()
            for index, number in enumerate(NUMBERS):
                _stop(machines[index])
                machines[index] = _start(cluster.network, number, new, scratch)
                cluster.wait_for_probe(machines[index], "readyz")
                cluster.wait_until_healthy(machines[index])
                cluster.write()
            cluster.expect_version(release.version)
            cluster.finalize_upgrade(active)
            cluster.read_back()


def oldest_glibc(release: Release) -> None:
    """Installs the .rpm into a root that has only RHEL 8's glibc, and runs a cluster there.

    rpm checks the dependencies against those libraries. The root has no shell, so the scripts run
    only in check_system.py.
    """
    install("rpm")
    with scratch_directory() as scratch:
        root = scratch / "root"
        shutil.copytree(toolchain.sysroot() / "lib64", root / "lib64", symlinks=True)
        # The loader of Arm is in /lib.
        (root / "lib").symlink_to("lib64")
        elfdeps = Path(run("rpm", "--eval", "%{_rpmconfigdir}").strip(), "elfdeps")
        symbols = run(elfdeps, "--provides", *root.glob("lib64/*.so.*")).splitlines()
        provides = "\n".join(f"Provides: {symbol}" for symbol in sorted(set(symbols)))
        system = rpm.from_spec(SYSTEM_SPEC.format(provides=provides), scratch / "system", 0)
        manage = ["rpm", f"--root={root}", "--dbpath=/var/lib/rpm", "--noscripts"]
        run(*manage, "--install", system, release.verified("rpm"))
        obstacles = elf.needs(root / "usr/bin/coracle").obstacles()
        expect(not obstacles, f"the program {', '.join(obstacles)}")

        nobody = 65534
        (root / DATA.lstrip("/")).mkdir()
        os.chown(root / DATA.lstrip("/"), nobody, nobody)
        command = ["coracle", "server", "--data-dir", DATA, "--listen", "0.0.0.0:7400"]
        command += ["--peer-listen", "0.0.0.0:7500", "--http-listen", "0.0.0.0:7600"]
        _use(Boot(root, command, {"PATH": "/usr/bin"}, nobody, nobody), release, scratch)
        run(*manage, "--erase", "coracle")


def unpack(release: Release, scratch: Path) -> Boot:
    """Reads the archive in both of its formats, and unpacks it with the tools of others."""
    install("skopeo", "umoci")
    archive, name = release.verified("image"), f"{scratch}/layout:{release.version}"
    skopeo = ["skopeo", "--insecure-policy", f"--tmpdir={scratch}"]
    run(
        *skopeo, "copy", f"docker-archive:{archive}:coracle:{release.version}", f"dir:{scratch}/dir"
    )
    run(*skopeo, "copy", f"oci-archive:{archive}", f"oci:{name}")
    bundle = scratch / release.version
    run("umoci", "unpack", "--image", name, bundle)
    process = json.loads((bundle / "config.json").read_text())["process"]
    env = dict(variable.split("=", 1) for variable in process["env"])
    user = process["user"]
    return Boot(bundle / "rootfs", process["args"], env, user["uid"], user["gid"])


def _use(boot: Boot, release: Release, scratch: Path) -> None:
    with _containers(boot, scratch) as (cluster, machines):
        cluster.initialize()
        cluster.wait_until_healthy(machines[0])
        cluster.expect_version(release.version)
        cluster.read_back()


def _use_for_development(boot: Boot, scratch: Path) -> None:
    """Starts `server --dev` twice on one volume, and calls it from another container.

    There, the advertised address leads to another such node, as on a machine that publishes two.
    """
    volume = scratch / "volume-dev"
    run("cp", "--archive", boot.base / DATA.lstrip("/"), volume)
    dev = replace(boot, command=[*boot.command, "--dev"])
    coracle = ["coracle", "--endpoints", f"{network.address(1)}:7400"]
    with network.create() as net, closing(Machine(net, 2, dev, scratch)) as caller:
        for words in (["put", "greeting", "hello"], ["get", "greeting"]):
            with closing(Machine(net, 1, replace(dev, volumes={DATA: volume}), scratch)) as node:
                Cluster(net, [node]).wait_for_probe(node, "readyz")
                retry(partial(caller.run, *coracle, *words), 30)
                _stop(node)


@contextmanager
def _containers(boot: Boot, scratch: Path) -> Iterator[tuple[Cluster, list[Machine]]]:
    machines: list[Machine] = []
    with network.create() as net:
        try:
            machines.extend(_start(net, number, boot, scratch) for number in NUMBERS)
            yield Cluster(net, machines), machines
            for machine in machines:
                _stop(machine)
        except Failure as error:
            logs = [line for machine in machines for line in machine.console().splitlines()[-15:]]
            raise Failure("\n".join([str(error), *logs])) from error
        finally:
            for machine in machines:
                machine.close()


def _start(net: network.Network, number: int, boot: Boot, scratch: Path) -> Machine:
    volume = scratch / f"volume{number}"
    if not volume.exists():
        # As with Docker, a new volume gets the owner and mode of the image's directory.
        run("cp", "--archive", boot.base / DATA.lstrip("/"), volume)
    host = network.address(number)
    command = [*boot.command, "--insecure", "--zone", f"n{number}", "--join", ",".join(SEEDS)]
    command += ["--advertise", f"{host}:7400", "--peer-advertise", f"{host}:7500"]
    return Machine(net, number, replace(boot, command=command, volumes={DATA: volume}), scratch)


def _stop(machine: Machine) -> None:
    code = machine.stop(signal.SIGTERM)
    expect(code == 0, f"{machine.name} exited with {code} on SIGTERM")
