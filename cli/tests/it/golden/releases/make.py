#!/usr/bin/env python3
"""Makes the archive of a new release, with that release's program: make.py PROGRAM RELEASE.

An archive is made once and never again. It holds:

- `data/`: the directory of a one-node cluster that was killed. Its last writes are only in the log.
  From 0.6.0, it has a queue, and a keyspace that a restore has filled. From 0.7.0, it has indexes.
- `backup/`: from 0.2.0, a backup. From 0.3.0, its last writes are only in deltas.
- `expected.json`: the keyspaces, entries and indexes of both, as the release itself has read them.

The node runs in namespaces of its own, so that no file names the machine or one of its paths.
"""

import json
import os
import subprocess
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ENDPOINT = "127.0.0.1:25400"
HOME = Path("/mnt")
LONG_TTL = "30000d"


def run(*words):
    command = [PROGRAM, *words, "--endpoints", ENDPOINT]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def items(*words):
    return [json.loads(line) for line in run(*words, "-o", "jsonl").splitlines()]


def write(turn):
    """Adds keys, and overwrites and deletes some of the turn before."""
    for keyspace in "default", "orders":
        for number in range(6):
            run("put", "-k", keyspace, f"{number}/{turn}", f"value {number} of turn {turn}")
        run("put", "-k", keyspace, f"0/{turn - 1}", f"overwritten in turn {turn}")
        run("delete", "-k", keyspace, f"1/{turn - 1}")
        run("put", "-k", keyspace, f"lasting/{turn}", "expires", "--ttl", LONG_TTL)
        run("put", "-k", keyspace, f"2/{turn - 1}", "expired", "--ttl", "1s")
    run("delete-range", "--prefix", f"3/{turn - 1}", "--yes")
    run("put", f"empty/{turn}", "")
    run("put", f"large/{turn}", "0123456789" * 2000)
    run("put", "--encoding", "hex", f"ff00{turn:02x}", "00ff80")
    if VERSION >= (0, 5):
        # Of three entities on two shards, two share a shard, whose commit has its own format.
        for pair in "ab", "ac", "bc":
            run("batch", "-k", "orders", *(f"put {it}/{pair}{turn} paired" for it in pair))
        run("batch", *(f"put batch/{number}/{turn} spread" for number in range(16)))
    if VERSION >= (0, 7):
        for author in "ada", 17, True, ["left out"]:
            append = "append", "-k", "orders", "chat/msg/", json.dumps({"by": author, "at": -turn})
            run(*append, "--counter", "chat/last", "--expires-at", "2100-01-01T00:00Z")
    time.sleep(2)


def add_queue_and_restore():
    """Uses the log entries of active version 6."""
    run("restore", HOME / "backup/main", "-k", "orders", "--as", "restored")
    run("queue", "create", "mails")
    run("queue", "push", "mails", "a task")
    # Batches that wait for the same entities commit in rounds.
    with ThreadPoolExecutor(16) as callers:
        counters = [f"increment busy/{number}" for number in range(8)]
        list(callers.map(lambda _: run("batch", *counters), range(64)))


def state():
    keyspaces = {}
    for keyspace in items("keyspace", "ls"):
        settings = {name: keyspace[name] for name in ("entity", "historyMs")}
        entries = items("scan", "-k", keyspace["name"], "--encoding", "escape")
        keyspaces[keyspace["name"]] = {"settings": settings, "entries": entries}
        if VERSION >= (0, 7):
            keyspaces[keyspace["name"]]["indexes"] = indexes(keyspace["name"])
    return keyspaces


def indexes(keyspace):
    """Returns the keys of each index, in its order."""
    names = [index["name"] for index in items("index", "ls", "-k", keyspace)]
    return {name: run("index", "query", name, "-k", keyspace, "--keys-only") for name in names}


def fill():
    """Writes to the running node, and returns the content of expected.json."""
    expected = {}
    run("init", "--nodes", "1", "--shards", "2", "--timeout", "60s")
    run("keyspace", "create", "orders", "--entity", "delimiter:/", "--history", "1h")
    run("keyspace", "create", "unused", "--entity", "prefix:4")
    if VERSION >= (0, 7):
        run("index", "create", "by-author", "$.by", "$.at", "--match", "*/msg/*", "-k", "orders")
        run("index", "create", "by-turn", "key[1]", "entity", "-k", "orders")
    write(1)
    for shard in "1", "2":
        run("shard", "compact", shard)
    create = "backup", "create", "main", "--to", HOME / "backup"
    if VERSION >= (0, 3):
        run(*create, "--continuous")
    write(2)
    if VERSION == (0, 2):
        run(*create)
    if VERSION >= (0, 2):
        # The last delta follows within seconds.
        time.sleep(15)
        expected["backup"] = state()
        run("backup", "end", "main", *(["--yes"] if VERSION >= (0, 7) else []))
    if VERSION >= (0, 6):
        add_queue_and_restore()
    tables = set(HOME.rglob("data/**/*.sst"))
    write(3)
    expected["data"] = state()
    assert tables == set(HOME.rglob("data/**/*.sst")), "the last writes were flushed"
    return expected


def packed(member):
    """Leaves out RocksDB's log of events, and the owner."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith("LOG") else member


if len(sys.argv) == 3:
    os.execvp("unshare", ["unshare", "-rmu", sys.executable, *sys.argv, "inside"])
PROGRAM, RELEASE = sys.argv[1:3]
VERSION = tuple(map(int, RELEASE.split(".")[:2]))
subprocess.run(["hostname", "localhost"], check=True)
subprocess.run(["mount", "-t", "tmpfs", "none", HOME], check=True)
server = [PROGRAM, "server", f"--data-dir={HOME}/data", f"--listen={ENDPOINT}"]
server += ["--peer-listen=127.0.0.1:25401", "--http-listen=127.0.0.1:25402", "--log=warn"]
server += ["--set=storage.log_segment_bytes=1MiB", "--set=storage.memory_budget=256MiB"]
server += [f"--set=backup.allow={HOME}/backup"] if VERSION >= (0, 2) else []
with subprocess.Popen(server) as node:
    try:
        time.sleep(3)
        (HOME / "expected.json").write_text(json.dumps(fill()))
    finally:
        node.kill()
with tarfile.open(Path(__file__).with_name(f"{RELEASE}.tar.gz"), "x:gz") as archive:
    for path in sorted(HOME.iterdir()):
        archive.add(path, path.name, filter=packed)
