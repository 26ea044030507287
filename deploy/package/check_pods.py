"""Runs the chart's pods with their Secrets: the nodes, a standby's follower and a restore."""

import json
import re

import kubernetes
from host import expect
from kubernetes import Kubernetes, Subject, poll

NAMES = ("coracle-0", "coracle-1", "coracle-2")
DOMAIN = f"{kubernetes.NAMESPACE}.svc.cluster.local"
TOGETHER = "antiAffinity=soft"

BACKUP = "/backups/main"
KEY_FILE = "--key-file=/etc/coracle/backup/key"
# One pod, with a shared folder in place of a bucket.
WITH_BACKUPS = (
    TOGETHER,
    "replicas=1",
    "credentials=coracle-node",
    "config.backup.allow={/backups},config.backup.keys={/etc/coracle/backup/key}",
    "extraVolumes[0].name=folder,extraVolumes[0].persistentVolumeClaim.claimName=backups",
    "extraVolumes[1].name=key,extraVolumes[1].secret.secretName=backup-key",
    "extraVolumeMounts[0].name=folder,extraVolumeMounts[0].mountPath=/backups",
    "extraVolumeMounts[1].name=key,extraVolumeMounts[1].mountPath=/etc/coracle/backup",
)


def secured(subject: Subject) -> None:
    """Bootstraps with node.pem and a storage key, and rolls over to cert-manager and a new key."""
    with kubernetes.start(subject, machines=1) as kube:
        _create_credentials(kube)
        keys = {"disk.key": "ab" * 32, "new.key": "cd" * 32}
        kube.create("v1", "Secret", "coracle-disk", stringData=keys)
        values = (TOGETHER, "encryption.secret=coracle-disk")
        kube.upgrade(*values, "credentials=coracle-node", "bootstrap=true")
        kube.wait_for_rollout()
        kube.coracle(NAMES[0], "put", "greeting", "hello")
        old_key = _key_id(kube)
        address = kube.pods()[NAMES[1]]["status"]["podIP"]
        for host in (
            f"{NAMES[1]}.coracle-headless.{DOMAIN}",
            f"coracle.{DOMAIN}",
            "coracle.db.svc",
        ):
            # As the clients of other languages do, curl checks the name that it dials.
            resolve = ("--resolve", f"{host}:7600:{address}")
            kube.curl("--cacert", "trust.pem", *resolve, f"https://{host}:7600/livez")

        _split_credentials(kube)
        issued = ("credentials=issued", "credentialsFormat=tls", "trustBundle=bundle")
        kube.upgrade(*values, *issued, "encryption.keys={new.key,disk.key}")
        kube.wait_for_rollout()
        kube.coracle(NAMES[0], "doctor", "--wait", "2m")
        expect(_key_id(kube) != old_key, "the pods still use the old storage key")
        for name in NAMES:
            expect(kube.coracle(name, "get", "greeting") == "hello", f"{name} has lost a write")


def backups(subject: Subject) -> None:
    """Restores with the Job, and expects that a standby gets past the resulting gap."""
    with kubernetes.start(subject, machines=1) as kube:
        _create_credentials(kube)
        kube.create("v1", "Secret", "backup-key", stringData={"key": "ef" * 32})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        kube.create("v1", "PersistentVolumeClaim", "backups", spec=claim)
        kube.upgrade(*WITH_BACKUPS, "bootstrap=true")
        kube.upgrade(*WITH_BACKUPS, release="coracle-west")
        kube.wait_for_rollout()
        kube.coracle("coracle-0", "backup", "create", "main", "--to", "/backups", "--continuous")

        init = ("init", "--nodes=1", "--shards=3", f"--standby-of={BACKUP}", KEY_FILE)
        poll(lambda: kube.coracle("coracle-west-0", *init))
        kube.wait_for_rollout("coracle-west")
        follow = (f"standby.follow={BACKUP}", f"standby.flags={{{KEY_FILE}}}")
        kube.upgrade(*WITH_BACKUPS, *follow, release="coracle-west")
        _wait_for_text(kube, "following: at", "coracle-west-0", "standby", "status", "-o", "json")

        # Only the deltas have this write, and reading those needs /tmp.
        kube.coracle("coracle-0", "put", "greeting", "hello")
        changes = ("backup", "changes", BACKUP, "--keyspace=default", KEY_FILE)
        _wait_for_text(kube, "greeting", "coracle-0", *changes)
        flags = f"restore.flags={{--keyspace=default,--as=then,{KEY_FILE}}}"
        notes = kube.upgrade(*WITH_BACKUPS, f"restore.from={BACKUP}", flags)
        expect(not kube.get("jobs")["items"], "a restore should wait for the operator")
        kube.follow(notes, f"kubectl -n {kubernetes.NAMESPACE} create job")
        poll(lambda: expect(_job_status(kube).keys() & {"succeeded", "failed"}, "it still runs"))
        expect(_job_status(kube).get("succeeded"), "the restore has failed")
        restored = kube.coracle("coracle-0", "get", "--keyspace=then", "greeting")
        expect(restored == "hello", f"the restore gave {restored}")

        _wait_for_text(kube, "then", "coracle-west-0", "keyspace", "ls")
        _wait_for_text(kube, "following: at", "coracle-west-0", "standby", "status", "-o", "json")
        [pod] = kube.get("pods", "--selector=app.kubernetes.io/name=coracle-follower")["items"]
        [container] = pod["status"]["containerStatuses"]
        expect(not container["restartCount"], f"the follower has crashed: {container['lastState']}")


def _create_credentials(kube: Kubernetes) -> None:
    kube.follow(kube.refusal("the nodes have no credentials"), "coracle", "kubectl")


def _split_credentials(kube: Kubernetes) -> None:
    text = (kube.scratch / "node.pem").read_text()
    blocks = re.findall(r"-----BEGIN .+?-----END [A-Z ]+-----\n", text, re.DOTALL)
    [key] = [block for block in blocks if "PRIVATE KEY" in block]
    own, *authorities = [block for block in blocks if block != key]
    kube.create("v1", "Secret", "issued", stringData={"tls.crt": own, "tls.key": key})
    kube.create("v1", "ConfigMap", "bundle", data={"ca.crt": "".join(authorities)})


def _key_id(kube: Kubernetes) -> str:
    """Expects that one key encrypts all pods, and returns its id."""
    nodes = json.loads(kube.coracle(NAMES[0], "node", "ls", "-o", "json"))["items"]
    ids: set[str] = {node.get("storageKeyId", "") for node in nodes}
    expect(len(ids) == 1 and all(ids), f"the pods have the storage keys {ids}")
    return ids.pop()


def _job_status(kube: Kubernetes) -> kubernetes.Object:
    return dict(kube.get("job", "coracle-restore")["status"])


def _wait_for_text(kube: Kubernetes, text: str, pod: str, *words: str) -> None:
    def check() -> None:
        output = kube.coracle(pod, *words)
        expect(text in output, f"`coracle {' '.join(words)}` should print `{text}`:\n{output}")

    poll(check)
