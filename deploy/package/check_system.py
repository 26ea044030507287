"""Checks the .deb, the .rpm and the tarball on three machines that boot Debian's systemd."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import debian
import load
import network
from cluster import DATA, NUMBERS, SEEDS, Cluster
from host import CHECKOUT, Failure, expect, retry, scratch_directory, write
from machine import SYSTEM_PATH, Boot, Machine
from payload import COMPLETIONS, DOCUMENTS, LINK, NEEDRESTART
from release import Release

SETTINGS = "/etc/coracle/coracle.toml"
CREDENTIALS = "/etc/coracle/node.pem"


@dataclass(frozen=True)
class Procedure:
    """The commands of docs/install.md for one format. The package is in $PACKAGE."""

    prefix: str
    install: str
    upgrade: str
    remove: str


_UNPACK = "tar -xzf $PACKAGE -C /usr/local --strip-components=1 --no-overwrite-dir"
# rpm does not know Debian's packages. check_container.py checks the dependencies.
_RPM = "rpm --upgrade --nodeps $PACKAGE"
[_DELETE] = re.findall(r"```bash\n([^`]+)", (CHECKOUT / "docs/install.md").read_text())
PROCEDURES = {
    "deb": Procedure("/usr", "dpkg -i $PACKAGE", "dpkg -i $PACKAGE", "dpkg --purge coracle"),
    "rpm": Procedure("/usr", _RPM, _RPM, "rpm --erase coracle"),
    "tarball": Procedure(
        "/usr/local",
        install=f"""{_UNPACK}
            id coracle || useradd --system --user-group --home-dir {DATA} \
                --shell /usr/sbin/nologin coracle
            install -D -m 0644 /usr/local/share/coracle/coracle.toml {SETTINGS}
            install -D -m 0644 /usr/local/share/coracle/needrestart.conf /{NEEDRESTART}
            systemctl daemon-reload""",
        upgrade=f"{_UNPACK}; systemctl daemon-reload",
        remove=f"bash -ec {shlex.quote(_DELETE)}",
    ),
}

FILES = (
    COMPLETIONS["bash"],
    "lib/systemd/system/coracle-standby.service",
    "share/man/man1/coracle-server.1.gz",
    "share/coracle/monitoring/alerts.yml",
    "share/coracle/proto/coracle/v1/kv.proto",
    f"{DOCUMENTS}/runbooks.md",
    f"{DOCUMENTS}/LICENSE-MIT",
    f"{DOCUMENTS}/THIRD-PARTY-LICENSES.txt",
)

# An operator's own files, which a removal must keep.
OWN_FILES = ("/usr/local/coracle", "/usr/local/bin/coracle-check", "/usr/local/etc/coracle.key")

# Tests the packaged program with the packaged harness, without root.
UNDER_FAULTS = """cd /tmp; setpriv --reuid=nobody --regid=nogroup --clear-groups \
    coracle-jepsen test -- sh -ec 'for n in $(seq 30); do coracle put a $n; sleep 1; done'"""

# Evaluates the file as needrestart does.
NEEDRESTART_SKIPS_THE_NODE = f"""
    my %nrconf; eval `cat /{NEEDRESTART}`; die $@ if $@;
    my $rules = $nrconf{{override_rc}};
    grep {{ "coracle.service" =~ /$_/ && !$rules->{{$_}} }} keys %$rules or die "no exception"
"""


def installation(kind: str, release: Release) -> None:
    """Installs, runs a cluster with TLS, removes, and finds the data after installing again."""
    procedure = PROCEDURES[kind]
    with _machines() as (cluster, _):
        for machine in cluster.machines:
            _apply(machine, procedure.install, release.verified(kind))
            _expect_installed(machine, procedure)
        cluster.machines[0].shell(UNDER_FAULTS)
        _issue_credentials(cluster)
        _start(cluster)
        cluster.initialize()
        cluster.wait_until_healthy(cluster.machines[0])
        cluster.expect_version(release.version)
        for machine in cluster.machines:
            _remove(machine, procedure)
        for machine in cluster.machines:
            _apply(machine, procedure.install, release.verified(kind))
            _expect_installed(machine, procedure)
        _start(cluster)
        cluster.wait_until_healthy(cluster.machines[0])
        cluster.read_back()


def upgrade(kind: str, previous: Release, release: Release, bench: Path | None) -> None:
    """Upgrades a running cluster as the manual says, under load if `bench` is given."""
    procedure = PROCEDURES[kind]
    with _machines() as (cluster, scratch):
        for machine in cluster.machines:
            _apply(machine, procedure.install, previous.verified(kind))
        _start(cluster)
        cluster.initialize()
        active, _ = cluster.format_versions()
        with load.running(cluster, bench, scratch) if bench else nullcontext():
            for machine in cluster.machines:
                before = _state(machine)
                _apply(machine, procedure.upgrade, release.verified(kind))
                after = _state(machine)
                expect(after == before, f"the upgrade changed\n{before}\nto\n{after}")
            cluster.expect_version(previous.version)
            for machine in cluster.machines:
                machine.run("systemctl", "restart", "coracle")
                cluster.wait_until_healthy(machine)
                cluster.write()
        cluster.expect_version(release.version)
        cluster.finalize_upgrade(active)
        cluster.read_back()
        for machine in cluster.machines:
            _remove(machine, procedure)


def encryption(release: Release) -> None:
    """Supplies and rotates keys as systemd credentials, with the text of docs/encryption.md."""
    manual = (CHECKOUT / "docs/encryption.md").read_text()
    [seal] = re.findall(r"```sh\n([^`]+)systemctl edit coracle\n", manual)
    # A test machine has no TPM.
    seal = seal.replace("--with-key=tpm2", "--with-key=host")
    old_key, fetched_key, both_keys = re.findall(r"```ini\n([^`]+)", manual)
    with _machines() as (cluster, scratch):
        [openssl] = debian.download(["openssl"], scratch / "openssl")
        for machine in cluster.machines:
            for package in (openssl, release.verified("deb")):
                _apply(machine, PROCEDURES["deb"].install, package)
            machine.shell(f"{seal}mv /run/disk.key /root")
        first, second, third = cluster.machines
        _edit_unit(first, old_key)
        _edit_unit(second, re.sub("Encrypted=.*", "=disk.key:/root/disk.key", old_key))
        # The unit suggests the same in its comments.
        comments = re.findall(r"#((?:LoadCred|Env).*)", third.shell("systemctl cat coracle"))
        _edit_unit(third, "\n".join(["[Service]", *comments]))
        _start(cluster)
        cluster.initialize()
        before = _key_ids(cluster)
        first.shell(f"{seal}true")
        first.run("systemctl", "restart", "coracle")
        # This stands for a key service. A restart removes the fetched file.
        fetch = "/etc/coracle/fetch-key"
        second.shell(f"printf '#!/bin/sh\\necho %s\\n' $(cat /root/disk.key) >{fetch}")
        second.run("chmod", "755", fetch)
        _edit_unit(second, fetched_key)
        for _ in range(2):
            second.run("systemctl", "restart", "coracle")
        expect(_key_ids(cluster) == before, "a repeated recipe changed a key")
        first.shell(f"{seal}rm /run/disk.key".replace("disk.key", "2027-01.key"))
        for settings in (both_keys, old_key.replace("disk.key", "2027-01.key")):
            _edit_unit(first, settings)
            first.run("systemctl", "restart", "coracle")
            after = _key_ids(cluster)
            expect(len(after - before) == 1, f"one rotation changed the keys {before} to {after}")
        cluster.read_back()
        for machine in cluster.machines:
            machine.run("systemctl", "stop", "coracle")
            plain = machine.shell(f"grep -rlF check/1 {DATA} || test $? = 1")
            expect(not plain, f"these files hold a plain key:\n{plain}")
        _edit_unit(first, old_key)
        first.shell("! systemctl start coracle")
        [needed] = after - before
        refusal = f"encrypted with the key {needed}"
        retry(lambda: expect(refusal in _journal(first), f"the journal lacks `{refusal}`"), 10)


def _edit_unit(machine: Machine, settings: str) -> None:
    """Does what `systemctl edit` does, which needs a terminal."""
    write(machine.path("/etc/systemd/system/coracle.service.d/override.conf"), settings)
    machine.run("systemctl", "daemon-reload")


def _key_ids(cluster: Cluster) -> set[str]:
    """Expects a healthy cluster of encrypted nodes, and returns the ids of their keys."""
    cluster.wait_until_healthy(cluster.machines[0])
    nodes = json.loads(cluster.coracle("node", "ls", "-o", "json"))["items"]
    expect(all("storageKeyId" in node for node in nodes), f"a node is not encrypted: {nodes}")
    return {node["storageKeyId"] for node in nodes}


@contextmanager
def _machines() -> Iterator[tuple[Cluster, Path]]:
    # Without timers, because those of apt could take dpkg's lock.
    command = ["/lib/systemd/systemd", "systemd.mask=timers.target"]
    env = {"PATH": SYSTEM_PATH, "HOME": "/root", "container": "other"}
    boot = Boot(debian.system(), command, env, cgroups=True)
    with scratch_directory() as scratch, network.create() as net, ExitStack() as stack:
        machines = []
        for number in NUMBERS:
            machines.append(Machine(net, number, boot, scratch))
            stack.callback(machines[-1].close)
        try:
            for machine in machines:
                _wait_for_systemd(machine)
                # Credentials need this, and systemd does it itself only outside containers.
                machine.run("mount", "--make-rshared", "/")
            yield Cluster(net, machines), scratch
        except Failure as error:
            raise Failure("\n".join([str(error), *map(_journal, machines)])) from error


def _wait_for_systemd(machine: Machine) -> None:
    retry(lambda: machine.run("systemctl", "is-active", "multi-user.target"), 60)


def _journal(machine: Machine) -> str:
    with suppress(Failure):
        return machine.run("journalctl", "--no-pager", "--lines=15", "--unit=coracle")
    return machine.console()


def _apply(machine: Machine, script: str, package: Path) -> None:
    shutil.copy(package, machine.path("/root"))
    machine.shell(f"PACKAGE=/root/{package.name}\n{script}")


def _property(machine: Machine, name: str) -> str:
    return machine.run("systemctl", "show", "--value", f"--property={name}", "coracle").strip()


def _state(machine: Machine) -> list[str]:
    """Returns what an upgrade must leave alone."""
    names = ("ActiveState", "InvocationID", "UnitFileState", "NeedDaemonReload")
    return [*(_property(machine, name) for name in names), machine.path(SETTINGS).read_text()]


def _expect_installed(machine: Machine, procedure: Procedure) -> None:
    state = [_property(machine, name) for name in ("ActiveState", "UnitFileState")]
    expect(state == ["inactive", "disabled"], f"after the installation, the unit is {state}")
    for file in FILES:
        expect(machine.path(f"{procedure.prefix}/{file}").is_file(), f"{file} is not installed")
    for page in machine.path(f"{procedure.prefix}/{DOCUMENTS}").glob("*.md"):
        for link in LINK.finditer(page.read_text()):
            expect((page.parent / link["path"]).exists(), f"{page.name} has a dead link: {link[0]}")
    machine.run("coracle", "config", "check", SETTINGS)
    machine.run("perl", "-e", NEEDRESTART_SKIPS_THE_NODE)


def _issue_credentials(cluster: Cluster) -> None:
    first = cluster.machines[0]
    hosts = " ".join(machine.address for machine in cluster.machines)
    credentials = first.shell(
        f"mkdir /root/ca; cd /root/ca; coracle cert new {hosts} >&2; cat node.pem"
    )
    for machine in cluster.machines:
        machine.path("/root/node.pem").write_text(credentials + "\n")
        machine.run("install", "-o", "coracle", "-m", "0600", "/root/node.pem", CREDENTIALS)
    cluster.credentials = CREDENTIALS


def _start(cluster: Cluster) -> None:
    """Writes each node's settings, and starts all nodes together."""
    security = "tls.credentials" if cluster.credentials else "listen.insecure"
    for machine in cluster.machines:
        settings = {
            "node.data_dir": DATA,
            "node.zone": machine.name,
            "listen.client": f"{machine.address}:7400",
            "listen.peer": f"{machine.address}:7500",
            "listen.http": f"{machine.address}:7600",
            "cluster.join": SEEDS,
            security: cluster.credentials or True,
        }
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        machine.path(SETTINGS).write_text("".join(lines))
        machine.run("systemctl", "enable", "--now", "--no-block", "coracle")
    for machine in cluster.machines:
        machine.run("systemctl", "start", "coracle")
        owner = machine.run("stat", "--format=%U", f"/proc/{_property(machine, 'MainPID')}")
        expect(owner.strip() == "coracle", f"the node runs as {owner}")


def _remove(machine: Machine, procedure: Procedure) -> None:
    machine.run("touch", *OWN_FILES)
    machine.shell(procedure.remove)
    lost = [file for file in OWN_FILES if not machine.path(file).exists()]
    expect(not lost, f"the removal deleted {', '.join(lost)}")
    machine.run("rm", *OWN_FILES)
    state = [_property(machine, name) for name in ("ActiveState", "Result")]
    expect(state == ["inactive", "success"], f"after the removal, the unit is {state}")
    left = machine.shell("find /usr /etc/systemd -name '*coracle*'")
    expect(not left, f"the removal left\n{left}")
    kept = machine.shell(f"find {DATA} -type f -user coracle")
    expect(kept, f"the removal deleted the data in {DATA}")
