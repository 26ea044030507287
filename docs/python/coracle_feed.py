"""Watches, subscriptions and queues by plain gRPC, to copy beside coracle_client.py.

They use the keys that docs/feed.md describes, so they can share a subscription or a queue with Rust
clients. Use each object from one thread. Create subscriptions and queues with the CLI.
"""

import logging
import queue
import random
import secrets
import threading
import time

import grpc
from coracle_client import CALL_TIMEOUT, Failure

from coracle.v1 import kv_pb2 as kv
from coracle.v1 import kv_pb2_grpc

log = logging.getLogger(__name__)

# Seconds without a response after which a watch moves to another node. Nodes send one every 10 s.
SILENCE_MAX = 30
# Default attempts at a task or a change. What fails this often goes to the dead letters.
ATTEMPTS_MAX = 10
# Default waits between the attempts at a change. They double from the first to the second.
BACKOFF_MIN_MS, BACKOFF_MAX_MS = 100, 30_000
# Size of a dead letter, so that its task fits into a value. A larger one leaves out the change.
LETTER_BYTES_MAX = 2**20 - 64
# Fixed parts of the key layout of subscriptions.
PARTITIONS, MEMBER_TTL_MS = 64, 10_000
# Seconds between a member's renewals, and after which it delivers nothing without one.
RENEW_INTERVAL, LEASE = 1, 7
# Due tasks among which a worker draws, so that workers rarely want the same one.
CANDIDATES_MAX = 256
# A worker scans from shortly before its last find, to skip deleted tasks. Once per sweep interval
# it scans from the start, for tasks that were written late.
OVERLAP_MS, SWEEP_INTERVAL_MS = 2_000, 60_000
# How far an idle worker looks ahead for delayed tasks. It looks again after that time.
LOOK_AHEAD_MS = 5_000


def now_ms(client):
    """Estimates the cluster's time."""
    return client.birth + int((time.monotonic() - client.birth_read) * 1000)


def snapshot(client):
    """Returns a version for `scan` and `Watch` that includes every acknowledged write."""
    stubs = [kv_pb2_grpc.FeedServiceStub(channel) for channel in client.channels]
    return client.call(stubs, "Snapshot", kv.SnapshotRequest()).version


def scan(client, at_version=0, **fields):
    """Returns the items of a small range. Takes the fields of ScanRequest."""
    request = kv.ScanRequest(read=kv.ReadOptions(at_version=at_version), **fields)
    return [item for page in client.read("Scan", request) for item in page.entries]


def put(key, value, **condition):
    """Returns an operation for a batch."""
    condition = kv.Condition(**condition) if condition else None
    return kv.Operation(key=key, put=kv.PutOperation(value=value), condition=condition)


class Watch:
    """A watch that resumes on another node. Takes the fields of WatchRequest.

    After it has resumed, changes above the last resolved version may come again.
    """

    def __init__(self, client, **fields):
        self.stubs = [kv_pb2_grpc.FeedServiceStub(channel) for channel in client.channels]
        self.request, self.node = kv.WatchRequest(**fields), random.randrange(len(self.stubs))
        self.call = self.failing_since = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def next(self, timeout=float("inf")):
        """Returns the next WatchResponse, or None after `timeout` seconds.

        The first one has no changes: every later write will arrive. Raises a Failure that another
        node cannot mend, such as VERSION_GONE, or any that lasts for CALL_TIMEOUT.
        """
        deadline = time.monotonic() + timeout
        while True:
            if self.call is None:
                self._open()
            try:
                item = self.responses.get(timeout=min(max(deadline - time.monotonic(), 0), 1))
            except queue.Empty:
                if time.monotonic() - self.heard > SILENCE_MAX:
                    self.close()
                if time.monotonic() >= deadline:
                    return None
                continue
            self.heard = time.monotonic()
            if isinstance(item, kv.WatchResponse):
                self.request.after_version = max(self.request.after_version, item.resolved_version)
                self.failing_since = None
                return item
            self.close()
            self.failing_since = self.failing_since or self.heard
            # A broken connection has no reason.
            passes = item.passes() or not item.reason
            if not passes or self.heard - self.failing_since > CALL_TIMEOUT:
                raise item
            time.sleep(random.uniform(0, 0.2))

    def check(self, number):
        """Asks for a response whose `checked` is at least `number`. Numbers must rise."""
        self.request.check = number
        if self.call is not None:
            self.requests.put(kv.WatchRequest(check=number))

    def close(self):
        """Ends the stream. A later `next` resumes the watch."""
        if self.call is not None:
            self.call.cancel()
            self.requests.put(None)
            # Makes room, so that the reading thread can end.
            while not self.responses.empty():
                self.responses.get()
            self.call = None

    def _open(self):
        # The queue of responses is short: the cluster keeps what a slow reader has not taken.
        self.requests, self.responses = queue.SimpleQueue(), queue.Queue(maxsize=4)
        self.requests.put(kv.WatchRequest.FromString(self.request.SerializeToString()))
        self.node, self.heard = (self.node + 1) % len(self.stubs), time.monotonic()
        self.call = self.stubs[self.node].Watch(iter(self.requests.get, None))
        threading.Thread(target=_read, args=(self.call, self.responses), daemon=True).start()


def _read(call, responses):
    try:
        for response in call:
            responses.put(response)
    except grpc.RpcError as error:
        responses.put(Failure(error))


class Queue:
    """A work queue. A task that is taken and not finished comes again after the timeout."""

    def __init__(self, client, name, visibility_timeout_ms=30_000, attempts_max=ATTEMPTS_MAX):
        self.client, self.name, self.timeout_ms = client, name.encode(), visibility_timeout_ms
        self.attempts_max, self.from_ms, self.sweep_ms = attempts_max, 0, 0

    def push(self, body, delay_ms=0):
        """Adds a task; returns its id."""
        task_id, now = secrets.token_hex(16).encode(), now_ms(self.client)
        record = kv.TaskRecord(body=body, created_ms=now)
        self.client.put(self._due(now + delay_ms, task_id), record.SerializeToString(), "queues")
        return task_id

    def take(self, timeout=float("inf")):
        """Waits for a due task and takes it. Returns None after `timeout` seconds."""
        deadline, prefix = time.monotonic() + timeout, self.name + b"/due/"
        # The watch opens at its first `next`, so only an idle worker has one.
        with Watch(self.client, keyspace="queues", prefix=prefix, keys_only=True) as pushes:
            while True:
                due, wait = self._find()
                for key in random.sample(due, len(due)):
                    if task := self._take(key):
                        return task
                if time.monotonic() >= deadline:
                    return None
                if not due:
                    pushes.next(min(wait, deadline - time.monotonic()))

    def take_upto(self, upto_ms):
        """Takes and yields the tasks that are due up to a time in the past, one at a time."""
        bounds = {"start": self._due(0, b""), "end": self._due(upto_ms + 1, b"")}
        fields = {"keyspace": "queues", "keys_only": True, "limit": CANDIDATES_MAX, **bounds}
        while items := scan(self.client, **fields):
            yield from filter(None, (self._take(item.key) for item in items))

    def extend(self, task, timeout_ms):
        """Hides a task until `timeout_ms` from now. Returns False if its lease is lost."""
        return self._move(task, self._due(now_ms(self.client) + timeout_ms, task.id))

    def done(self, task):
        """Deletes a task. Returns False if its lease is lost."""
        condition = kv.Condition(if_version=task.lease)
        request = kv.DeleteRequest(keyspace="queues", key=task.key, condition=condition)
        return self.client.write("Delete", request).applied

    def retry_after(self, task, delay_ms):
        """Delays a task, or makes it dead after its last attempt. False without the lease."""
        if task.record.attempts >= self.attempts_max:
            return self._move(task, self.name + b"/dead/" + task.id)
        return self.extend(task, delay_ms)

    def dead(self, limit=100):
        """Returns tasks that have used up their attempts."""
        items = scan(self.client, keyspace="queues", prefix=self.name + b"/dead/", limit=limit)
        return [Task(item.key, item.entry) for item in items]

    def _due(self, due_ms, task_id):
        return b"%s/due/%016d/%s" % (self.name, due_ms, task_id)

    def _find(self):
        """Returns the keys of the first due tasks, and the seconds until the next look."""
        now = now_ms(self.client)
        if now >= self.sweep_ms:
            self.from_ms, self.sweep_ms = 0, now + SWEEP_INTERVAL_MS
        start, end = self._due(self.from_ms, b""), self._due(now + LOOK_AHEAD_MS, b"")
        fields = {
            "keyspace": "queues",
            "start": start,
            "end": end,
            "keys_only": True,
            "limit": CANDIDATES_MAX,
        }
        keys = [item.key for item in scan(self.client, **fields)]
        times = {key: int(key.split(b"/")[2]) for key in keys}
        first = min(times.values(), default=now + LOOK_AHEAD_MS)
        self.from_ms = min(first, now) - OVERLAP_MS
        return [key for key, due_ms in times.items() if due_ms <= now], (first - now) / 1000

    def _take(self, key):
        """Returns None if another worker was faster, or the task has no attempt left."""
        answer = self.client.read("Get", kv.GetRequest(keyspace="queues", key=key))
        if not answer.HasField("entry"):
            return None
        task = Task(key, answer.entry)
        if task.record.attempts >= self.attempts_max:
            self.retry_after(task, 0)
            return None
        task.record.attempts += 1
        hidden = self._due(now_ms(self.client) + self.timeout_ms, task.id)
        return task if self._move(task, hidden) else None

    def _move(self, task, key):
        value, lease = task.record.SerializeToString(), kv.Condition(if_version=task.lease)
        if key == task.key:
            operations = [put(key, value, if_version=task.lease)]
        else:
            delete = kv.Operation(key=task.key, delete=kv.DeleteOperation(), condition=lease)
            operations = [delete, put(key, value)]
        request = kv.WriteRequest(keyspace="queues", operations=operations)
        answer = self.client.write("Write", request)
        if answer.applied:
            task.key, task.lease = key, answer.version
        return answer.applied


class Task:
    """A task with its TaskRecord. The version of its key is the lease."""

    def __init__(self, key, entry):
        self.key, self.id, self.lease = key, key[-32:], entry.version
        self.record = kv.TaskRecord.FromString(entry.value)


class Member:
    """A member of a subscription. It delivers each change at least once, one at a time.

    It is simpler than the Rust client's member. It renews its lease between changes, so a handler
    must return within a few seconds. It counts attempts in memory, so a change that kills the
    process never becomes a dead letter. When partitions change hands, the changes of the last
    seconds may come again. At a gap it raises VERSION_GONE: run `coracle subscription seek`.
    It cannot deliver existing keys (`--with-snapshot`).
    """

    def __init__(self, client, name):
        self.client, self.name, self.id = client, name, secrets.token_hex(8)
        self.watch, self.owned, self.renewed = None, set(), float("-inf")
        # All changes of the owned partitions up to this version are handled.
        self.handled = 0
        # The last request for redelivery that this member has served.
        self.settings, self.redelivered_ms = None, 0
        self.letters = Queue(client, f"{name}-failed", attempts_max=float("inf"))

    def run(self, handle):
        """Calls `handle(change)` for ever. It fails a change by raising an exception."""
        while True:
            self._keep_lease()
            if self.settings.redeliver_upto_ms != self.redelivered_ms:
                self._redeliver(handle)
            watch = self.watch
            if watch is None:
                time.sleep(RENEW_INTERVAL)
            elif response := watch.next(RENEW_INTERVAL):
                handled = (self._deliver(watch, change, handle) for change in response.changes)
                if all(handled):
                    self.handled = response.resolved_version

    def _deliver(self, watch, change, handle):
        """Returns False if the partitions have changed, so that `watch` no longer counts."""
        attempts, retry_at = 0, 0
        while attempts < (self.settings.attempts_max or ATTEMPTS_MAX):
            self._keep_lease()
            if self.watch is not watch:
                return False
            if (wait := retry_at - time.monotonic()) > 0:
                time.sleep(min(wait, RENEW_INTERVAL))
            elif _succeeds(handle, change):
                return True
            else:
                wait_ms = (self.settings.backoff_min_ms or BACKOFF_MIN_MS) << min(attempts, 32)
                wait_ms = min(wait_ms, self.settings.backoff_max_ms or BACKOFF_MAX_MS)
                attempts, retry_at = attempts + 1, time.monotonic() + wait_ms / 1000
        fields = {"keyspace": watch.request.keyspace, "key": change.key, "version": change.version}
        failed = kv.FailedChange(change=change, **fields)
        if failed.ByteSize() > LETTER_BYTES_MAX:
            failed.ClearField("change")
        self.letters.push(failed.SerializeToString())
        return True

    def _redeliver(self, handle):
        """Delivers each dead letter once more. One that fails, or lacks its change, stays."""
        settings = self.settings
        try:
            for task in self.letters.take_upto(settings.redeliver_upto_ms):
                self._keep_lease()
                failed = kv.FailedChange.FromString(task.record.body)
                is_own = failed.keyspace == settings.keyspace and failed.HasField("change")
                is_own = is_own and failed.key.startswith(settings.prefix)
                if is_own and _succeeds(handle, failed.change):
                    self.letters.done(task)
                else:
                    self.letters.retry_after(task, 1_000)
        except Failure as failure:
            if failure.reason != "NOT_ALLOWED":
                raise
            log.exception("cannot redeliver the dead letters")
        self.redelivered_ms = settings.redeliver_upto_ms

    def _keep_lease(self):
        interval = RENEW_INTERVAL
        while time.monotonic() - self.renewed >= interval:
            sent = time.monotonic()
            self.client.put(self._key(f"members/{self.id}"), b"", "subscriptions", MEMBER_TTL_MS)
            if self._save():
                self.renewed, interval = sent, LEASE
            else:
                time.sleep(random.uniform(0, 0.1))

    def _save(self):
        """Writes the cursors, and moves to this member's share. Returns False after a conflict."""
        settings, members, partitions = self._read()
        self.settings = settings
        mine = [number for number, (record, _) in partitions.items() if record.owner == self.id]
        free = [number for number, (record, _) in partitions.items() if record.owner not in members]
        if self.id not in members:
            return False
        share = PARTITIONS // len(members) + (members.index(self.id) < PARTITIONS % len(members))
        wanted, operations, dead = set((mine + free)[:share]), [], set()
        for number in wanted.union(mine):
            record, version = partitions[number]
            stored = record.SerializeToString()
            if number not in mine:
                dead.add(record.owner)
            elif number in self.owned:
                _acknowledge(record, self.handled)
            record.owner = self.id if number in wanted else ""
            if (value := record.SerializeToString()) != stored:
                key = self._key(f"partitions/{number:02}")
                operations.append(put(key, value, if_version=version))
        # A former owner may have renewed its key since the scan.
        for owner in dead - {""}:
            key, absent = self._key(f"members/{owner}"), kv.Condition(if_absent=True)
            operations.append(kv.Operation(key=key, condition=absent, check=kv.CheckOperation()))
        request = kv.WriteRequest(keyspace="subscriptions", operations=operations)
        if operations and not self.client.write("Write", request).applied:
            return False
        # After a seek the same partitions may be taken again, with other cursors.
        if not wanted == set(mine) == self.owned:
            self._open(settings, {number: partitions[number][0] for number in sorted(wanted)})
        return True

    def _read(self):
        """Returns the settings, the members in order, and each partition's record and version."""
        settings, members, partitions, prefix = None, [], {}, self._key("")
        for item in scan(self.client, keyspace="subscriptions", prefix=prefix):
            kind, _, rest = item.key[len(prefix) :].decode().partition("/")
            if kind == "settings":
                settings = kv.SubscriptionRecord.FromString(item.entry.value)
            elif kind == "members":
                members.append(rest)
            elif kind == "partitions":
                record = kv.PartitionRecord.FromString(item.entry.value)
                partitions[int(rest)] = record, item.entry.version
        if settings is None:
            raise LookupError(f"no subscription {self.name}: run coracle subscription create")
        if any(record.HasField("existing") for record, _ in partitions.values()):
            raise LookupError(f"subscription {self.name} has existing keys left: run a Rust member")
        return settings, members, partitions

    def _open(self, settings, records):
        if self.watch is not None:
            self.watch.close()
        self.watch, self.owned, self.handled = None, set(records), 0
        if not records:
            return
        request = self.client.cluster.ListKeyspacesRequest()
        keyspaces = self.client.call(self.client.clusters, "ListKeyspaces", request).keyspaces
        if (settings.keyspace, settings.keyspace_id) not in [(it.name, it.id) for it in keyspaces]:
            raise LookupError(f"keyspace {settings.keyspace} was deleted: remove the subscription")
        arcs = [arc for record in records.values() for arc in record.cursors]
        self.watch = Watch(
            self.client,
            keyspace=settings.keyspace,
            prefix=settings.prefix,
            with_before=settings.with_before,
            after_version=min(arc.version for arc in arcs),
            arcs=arcs,
        )

    def _key(self, rest):
        return f"{self.name}/{rest}".encode()


def _succeeds(handle, change):
    try:
        handle(change)
    except Exception:
        log.exception("an attempt at %r failed", change.key)
        return False
    return True


def _acknowledge(record, version):
    """Raises a partition's cursors to `version`, and joins neighbours that become equal."""
    arcs = []
    for arc in record.cursors:
        cursor = max(arc.version, version)
        if arcs and arcs[-1].version == cursor:
            arcs[-1].end = arc.end
        else:
            arcs.append(kv.ArcVersion(start=arc.start, end=arc.end, version=cursor))
    del record.cursors[:]
    record.cursors.extend(arcs)
    if record.attempts.version <= version:
        record.ClearField("attempts")
