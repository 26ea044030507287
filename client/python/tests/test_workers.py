"""Tests how a queue's worker stops, drains and limits its handler's time."""

import asyncio
import contextlib
import itertools
import threading
from typing import Any

import pytest
from coracle_kv import (
    Client,
    InvalidArgumentError,
    TimedOutError,
    UnavailableError,
    VersionGoneError,
)
from coracle_kv.testing import MemoryCluster
from programs import DEADLINE_SECONDS, run, until

NAMES = (f"workers-{number}" for number in itertools.count())


def new_queue(client, *bodies):
    queue = client.queue(next(NAMES))
    queue.create()
    for body in bodies:
        queue.push(body)
    return queue


def drain(queue, **options):
    """Finishes the due tasks, and returns their bodies and attempts."""
    tasks = queue.consume(drain=True, **options)
    return [(task.body, task.attempt) for task in tasks if task.done()]


@pytest.fixture(params=["memory", "node"])
def client(request, coracle):
    if request.param == "memory":
        return coracle.client()
    return Client(request.getfixturevalue("server").seeds, timeout=30)


def test_a_drain_takes_the_due_tasks_in_order_and_leaves_the_others(client):
    queue = new_queue(client, "a", "b", "c")
    queue.push("later", delay=3600)
    assert drain(queue) == [(b"a", 1), (b"b", 1), (b"c", 1)]
    assert (drain(queue), queue.info().later) == ([], 1)


def test_a_drain_raises_in_an_outage(coracle):
    queue = new_queue(coracle.client(timeout=1))
    for node in coracle.nodes():
        coracle.stop(node)
    with pytest.raises((UnavailableError, TimedOutError)):
        drain(queue)


def test_lost_answers_cost_no_task_and_no_attempt(coracle):
    queue = new_queue(coracle.client(attempt_timeout=0.1), "a", "b")
    coracle.lose_answers(2)
    assert drain(queue, lease=3600) == [(b"a", 1), (b"b", 1)]


def test_another_thread_stops_idle_loops_and_later_ones(client):
    queue = new_queue(client)
    subscription = client.subscribe(queue.name)
    subscription.create(prefix=queue.name)
    ends = []
    for source in (queue, subscription):
        worker = threading.Thread(target=lambda it: ends.append(list(it)), args=[source])
        worker.daemon = True
        worker.start()
        worker.join(0.3)
        assert worker.is_alive()
        source.stop()
        worker.join(DEADLINE_SECONDS)
    assert ends == [[], []]
    queue.push("job")
    assert list(queue) == []
    assert drain(client.queue(queue.name)) == [(b"job", 1)]
    subscription.remove()


@pytest.mark.parametrize("end", ["stop", "cancel"])
def test_a_take_in_flight_is_never_dropped(coracle, end):
    name = new_queue(coracle.client(), "first").name
    queue, seen = coracle.async_client().queue(name), []

    async def work(source):
        async for task in source.consume(lease=3600):
            async with task:
                seen.append(task.attempt)
                source.stop()

    async def main():
        await queue.info()
        coracle.delay(0.3)
        writes = coracle.counts().writes
        worker = asyncio.create_task(work(queue))
        await asyncio.to_thread(until, lambda: coracle.counts().writes > writes)
        coracle.delay(0)
        (queue.stop if end == "stop" else worker.cancel)()
        with contextlib.suppress(asyncio.CancelledError):
            await worker
        if end == "cancel":
            await asyncio.to_thread(until, lambda: coracle.counts().writes > writes + 1)
            await work(coracle.async_client().queue(name))

    asyncio.run(asyncio.wait_for(main(), DEADLINE_SECONDS))
    assert seen == [1]


def test_a_blocking_handler_loses_its_task_at_the_time_limit(client):
    queue = new_queue(client, "job")
    task = next(queue.consume(lease=3600, time_limit=0.2, attempts=1))
    until(queue.dead)
    assert not task.done()
    with pytest.raises(InvalidArgumentError, match="time_limit is zero"):
        next(queue.consume(time_limit=0))


def test_the_time_limit_cancels_a_handler_and_the_worker_goes_on(coracle):
    name = new_queue(coracle.client(), "hangs", "works").name
    queue, seen = coracle.async_client().queue(name), []

    async def main():
        async for task in queue.consume(drain=True, time_limit=1, attempts=1):
            try:
                async with task:
                    await asyncio.sleep(3600 if task.body == b"hangs" else 0)
                    seen.append(task.body)
            except TimedOutError as error:
                seen.append("time limit" in str(error))

    asyncio.run(asyncio.wait_for(main(), DEADLINE_SECONDS))
    assert seen == [True, b"works"]
    until(lambda: [task.body for task in coracle.client().queue(name).dead()] == [b"hangs"])


def test_a_release_costs_no_attempt_and_a_dead_task_keeps_its_reason(client: Client) -> None:
    queue = new_queue(client, "job")
    tasks = queue.consume(attempts=1, backoff_min=60)
    assert next(tasks).release(delay=-0.001)
    with pytest.raises(KeyError), next(tasks):
        raise KeyError("price")
    assert [(task.attempts, task.reason) for task in queue.dead()] == [(1, "KeyError: 'price'")]


def test_a_lost_lease_reaches_the_handler_and_the_worker_goes_on(coracle: MemoryCluster) -> None:
    blocking = new_queue(coracle.client(), "lost")
    task = next(blocking.consume(lease=1))
    assert task.is_held()
    blocking.remove()
    until(lambda: not task.is_held())
    queue, seen = coracle.async_client().queue(new_queue(coracle.client(), "lost").name), []

    async def main() -> None:
        async for task in queue.consume(drain=True, lease=1):
            async with task:
                if task.body == b"lost":
                    await queue.remove()
                    await queue.create()
                    await queue.push("next")
                    await asyncio.sleep(3600)
                seen.append(task.body)

    asyncio.run(asyncio.wait_for(main(), DEADLINE_SECONDS))
    assert seen == [b"next"]


FORKED = """
    import multiprocessing, sys
    from coracle_kv import Client
    kv, kept = Client(sys.argv[1], timeout=30), []
    def member() -> None:
        kept.append(kv.lock(sys.argv[2], ttl=3600))
        kept.append(deliveries := iter(kv.subscribe(sys.argv[2])))
        next(deliveries).ack()
    child = multiprocessing.get_context("fork").Process(target=member)
    child.start()
    child.join()
    print(child.exitcode)
"""


def test_a_forked_child_keeps_its_acknowledgements_and_releases_its_locks(server: Any) -> None:
    kv, name = Client(server.seeds, timeout=30), next(NAMES)
    subscription = kv.subscribe(name)
    subscription.create(prefix=f"{name}/")
    kv.put(f"{name}/key", "first")
    assert run(FORKED, server.seeds, name) == "0\n"
    kv.lock(name, timeout=5).release()
    kv.put(f"{name}/key", "second")
    assert next(iter(subscription)).change.entry.value == b"second"
    subscription.remove()


# The process gets SIGTERM while its worker is idle, or within a task.
PRELUDE = """
    import asyncio, os, signal, sys, threading, time
    from coracle_kv import AsyncClient, Client
    def terminate():
        os.kill(os.getpid(), signal.SIGTERM)
    idle = threading.Timer(0.5, terminate)
    begin = idle.start if sys.argv[3] == "idle" else lambda: None
"""
BLOCKING = """
    queue = Client(sys.argv[1], timeout=30).queue(sys.argv[2])
    signal.signal(signal.SIGTERM, lambda *_: queue.stop())
    begin()
    for task in queue:
        with task:
            terminate()
            time.sleep(0.5)
            print(task.body.decode())
"""
ASYNCIO = """
    async def main():
        queue = AsyncClient(sys.argv[1], timeout=30).queue(sys.argv[2])
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queue.stop)
        begin()
        async for task in queue:
            async with task:
                terminate()
                await asyncio.sleep(0.5)
                print(task.body.decode())
    asyncio.run(main())
"""


@pytest.mark.parametrize("worker", [BLOCKING, ASYNCIO], ids=["blocking", "asyncio"])
def test_sigterm_ends_a_worker_after_its_task(server, worker):
    queue = new_queue(Client(server.seeds, timeout=30), "a", "b")
    assert run(PRELUDE + worker, server.seeds, queue.name, "busy") == "a\n"
    assert (drain(queue), queue.info().later) == ([(b"b", 1)], 0)
    assert run(PRELUDE + worker, server.seeds, queue.name, "idle") == ""


def test_a_gap_stays_until_its_handler_has_returned(coracle):
    kv, gaps = coracle.client(), []
    subscription = kv.subscribe("index")
    subscription.create(keep=60)
    kv.put("lost", "")
    coracle.advance(3600)
    kv.put("kept", "")

    async def never_awaited(gap):
        gaps.append(gap)

    with pytest.raises(VersionGoneError):
        next(iter(subscription))
    with pytest.raises(TypeError, match="plain function"):
        next(subscription.consume(on_gap=never_awaited))

    def rebuild(gap):
        gaps.append(gap.partition)
        if len(set(gaps)) == 64:
            subscription.stop()

    assert {it.key for it in subscription.consume(on_gap=rebuild)} <= {"kept"}
    assert len(set(gaps)) == 64
