"""Tests how a queue's worker stops, drains and limits its handler's time."""

import asyncio
import contextlib
import itertools
import threading

import pytest
from coracle_kv import (
    Client,
    InvalidArgumentError,
    TimedOutError,
    UnavailableError,
    VersionGoneError,
)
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


@pytest.mark.parametrize(("end", "attempt"), [("stop", 1), ("cancel", 2)])
def test_a_take_in_flight_is_never_dropped(coracle, end, attempt):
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
    assert seen == [attempt]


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
