"""Tests the feed, queues and the small operations, in memory and on a real node."""

import asyncio
import contextlib
import itertools
import time

import pytest
from conftest import start_server
from coracle_kv import (
    AsyncClient,
    Change,
    Client,
    ClosedError,
    ConditionFailedError,
    ConflictError,
    CoracleError,
    InvalidArgumentError,
    NotFoundError,
    Put,
    Resolved,
    Touch,
)
from coracle_kv.testing import MemoryCluster
from programs import run, until


def test_a_keyspace_is_created_once_and_keeps_its_rule(clients):
    kv, _, name = clients
    assert not kv.create_keyspace(name, entity="delimiter:/")
    with pytest.raises(CoracleError, match="another entity rule"):
        kv.create_keyspace(name)
    assert not kv.create_keyspace(name, entity="delimiter:/", history=60)
    with pytest.raises(ConflictError, match=f"keyspace set {name} --history 3600s"):
        kv.create_keyspace(name, entity="delimiter:/", history=3600)


def test_a_watch_continues_a_snapshot_through_several_batches(clients):
    kv, _, _ = clients
    kv.put("a/old", "1")
    snapshot = kv.snapshot()
    keys = [f"a/{number:04}" for number in range(1500)]
    for part in (keys[:750], keys[750:]):
        kv.batch([Put(key, "v") for key in part])
    kv.delete("a/old")
    assert snapshot.get("a/old").text == "1"
    assert [item.key for item in snapshot.scan(prefix="a/")] == ["a/old"]
    events = kv.watch(prefix="a/", after=snapshot.version, with_before=True)
    *puts, last = itertools.islice((it for it in events if isinstance(it, Change)), 1501)
    assert sorted(change.key for change in puts) == keys
    assert (last.key, last.entry, last.before.text) == ("a/old", None, "1")


def test_cancelling_ends_a_watch_and_closing_ends_a_worker(clients):
    _, kv, name = clients

    async def drain(source):
        async for _ in source:
            pass

    async def main():
        events = kv.watch()
        assert isinstance(await anext(events), Resolved)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(drain(events), 0.05)
        assert await anext(events, None) is None
        await kv.queue(name).create()
        worker = asyncio.create_task(drain(kv.queue(name)))
        await kv.put("k", "v")
        await kv.close()
        with pytest.raises(ClosedError):
            await worker

    asyncio.run(main())


def test_a_task_outlasts_its_lease_dies_and_is_retried(clients):
    kv, _, name = clients
    queue = kv.queue(name)
    queue.create()
    pushed = queue.push("job")
    tasks = queue.consume(lease=1, attempts=1)
    with contextlib.suppress(LookupError), next(tasks) as task:
        assert (task.id, task.body, task.attempt) == (pushed, b"job", 1)
        time.sleep(1.2)
        until(lambda: queue.info().later == 1)
        raise LookupError
    assert [dead.id for dead in queue.dead()] == [pushed]
    assert queue.retry_dead(pushed)
    task = next(tasks)
    assert (task.done(), task.done()) == (True, False)
    info = queue.info()
    assert (info.due, info.later, info.dead) == (0, 0, 0)


def test_a_failed_delivery_comes_again(clients):
    _, kv, name = clients

    async def main():
        assert await kv.subscribe(name).create(prefix="a/")
        await kv.put("a/1", "v")
        seen = []
        async for delivery in kv.subscribe(name):
            seen.append((delivery.key, delivery.attempt))
            with contextlib.suppress(LookupError):
                async with delivery:
                    if delivery.attempt == 1:
                        raise LookupError
                    break
        assert seen == [("a/1", 1), ("a/1", 2)]
        assert await kv.subscribe(name).dead_letters() == []

    asyncio.run(main())


def test_a_misspelt_queue_and_an_empty_end_are_refused(coracle: MemoryCluster) -> None:
    kv = coracle.client()
    kv.queue("jobs").create()
    with pytest.raises(NotFoundError, match="queue create jbos"):
        list(kv.queue("jbos").consume(drain=True))
    with pytest.raises(InvalidArgumentError, match="leave the end out"):
        kv.delete_range(start="b", end="")


def test_the_keyspace_default_can_be_named(clients: tuple[Client, AsyncClient, str]) -> None:
    kv, _, name = clients
    assert kv.subscribe(name).create()
    with pytest.raises(InvalidArgumentError, match="belongs to keyspace"):
        kv.keyspace("default").with_consistency("any").subscribe(name).remove()


def test_a_client_reaches_the_subscription_of_any_keyspace(coracle: MemoryCluster) -> None:
    kv = coracle.client()
    kv.create_keyspace("orders")
    assert kv.keyspace("orders").subscribe("indexer").create()
    assert kv.subscribe("indexer").remove()


def test_small_operations_and_cached_reads(clients):
    kv, _, _ = clients
    assert not kv.touch("k", 60)
    assert not kv.put("k", "0", if_present=True)
    assert kv.get_and_put("k", "1") is None
    assert kv.get("k", cached=1).text == "1"
    assert kv.touch("k", 600)
    assert kv.put("k", "2", keep_ttl=True, if_present=True)
    assert kv.get("k", cached=1).text == "2"
    assert kv.get("k").expires_at_ms is not None
    assert kv.batch([Touch("k", None)])
    assert kv.get("k").expires_at_ms is None
    assert [kv.increment_within("k", -2, min=0) for _ in range(2)] == [0, None]
    assert (kv.get_and_delete("k").text, kv.get_and_delete("k")) == ("0", None)
    kv.batch([Put(f"a/{letter}", "") for letter in "xyz"])
    first = kv.list(prefix="a/", limit=2, reverse=True)
    last = kv.list(prefix="a/", limit=2, reverse=True, cursor=first.cursor)
    assert [item.key for item in first.items + last.items] == ["a/z", "a/y", "a/x"]
    assert last.cursor is None
    with pytest.raises(InvalidArgumentError, match="cached read"):
        kv.get("k", cached=1, consistency="any")


def test_ctrl_c_ends_a_stream_and_the_client_goes_on():
    run("""
        import signal
        import pytest
        from coracle_kv.testing import MemoryCluster
        cluster = MemoryCluster()
        kv = cluster.client()
        queue = kv.queue("idle")
        queue.create()
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        for stream in (kv.watch(), queue.consume()):
            with pytest.raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.5)
                list(stream)
            assert next(stream, None) is None
        queue.push("job")
        task = next(queue.consume())
        assert (task.body, task.attempt, task.done()) == (b"job", 1, True)
    """)


def test_an_unread_watch_holds_little_memory_and_leaves_no_stream(tmp_path):
    source = """
        import os, sys
        from http.client import HTTPConnection
        from pathlib import Path
        from coracle_kv import Change, Client
        from programs import until
        def resident():
            return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")
        def has_watches(count):
            node = HTTPConnection(sys.argv[2])
            node.request("GET", "/metrics")
            lines = node.getresponse().read().decode().splitlines()
            node.close()
            return f"coracle_watches {count}" in lines
        kv, value, count = Client(sys.argv[1], timeout=30), bytes(100_000), 640
        events = kv.watch()
        next(events)
        until(lambda: has_watches(1))
        before = resident()
        for number in range(count):
            kv.put(str(number), value)
        assert resident() - before < count * len(value) / 2, resident() - before
        keys = set()
        while len(keys) < count:
            if isinstance(event := next(events), Change):
                keys.add(event.key)
        del events
        until(lambda: has_watches(0))
    """
    with start_server(tmp_path, secured=False) as node:
        run(source, node.seeds, node.http)


def test_a_child_has_no_streams_and_the_programs_end_hands_a_task_back(server):
    queue = Client(server.seeds, timeout=30).queue("at-exit")
    queue.create()
    queue.push("job")
    source = """
        import sys
        import pytest
        from coracle_kv import Client, ClosedError
        from programs import fork, join
        tasks = Client(sys.argv[1], timeout=30).queue("at-exit").consume(lease=3600)
        task = next(tasks)
        def child():
            assert not task.done()
            with pytest.raises(ClosedError):
                next(tasks)
        join(fork(child))
    """
    run(source, server.seeds)
    until(lambda: queue.info().due == 1)


def test_an_error_names_the_key_that_has_caused_it(coracle: MemoryCluster) -> None:
    kv = coracle.client()
    kv.put("name", "Ada")
    with pytest.raises(InvalidArgumentError) as counter:
        kv.increment("name")
    with pytest.raises(ConditionFailedError) as condition:
        kv.transact(lambda transaction: transaction.touch("absent", 60))
    assert (counter.value.key, condition.value.key) == ("name", "absent")
