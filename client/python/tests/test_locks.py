"""Checks transactions, locks and elections, and how their ends free what they hold."""

import asyncio
import gc
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from coracle_kv import (
    Client,
    ClosedError,
    ConditionFailedError,
    Increment,
    InvalidArgumentError,
    LockLostError,
    Put,
    TimedOutError,
    TransactionConflictError,
)
from programs import run, until


@pytest.fixture
def kv(coracle):
    coracle.create_keyspace("orders", "delimiter:/")
    return coracle.client(keyspace="orders")


def test_a_transaction_sees_its_writes_and_runs_again_after_a_change(kv):
    kv.put("7/n", "1")
    handles = []

    def double(tx):
        handles.append(tx)
        seen = int(tx.get("7/n"))
        if len(handles) == 1:
            kv.put("7/n", "5")
        buffer = bytearray(b"%d" % (seen * 2))
        tx.put("7/n", buffer, ttl=60)
        buffer.clear()
        tx.delete("7/old")
        return [entry and entry.text for entry in tx.multi_get(["7/n", "7/old"])]

    assert kv.transact(double) == ["10", None]
    assert (len(handles), kv.get("7/n").text) == (2, "10")
    assert kv.get("7/n").expires_at_ms
    with pytest.raises(InvalidArgumentError, match="has ended"):
        handles[0].put("7/n", "late")


@pytest.mark.parametrize("error", [LookupError, KeyboardInterrupt])
def test_a_function_that_raises_writes_nothing(kv, error):
    def fail(tx):
        tx.put("7/a", "x")
        tx.get("7/b")
        raise error

    with pytest.raises(error):
        kv.transact(fail)
    assert kv.get("7/a") is None


def test_mistakes_in_a_transaction_are_named(coracle, kv):
    async def unawaited(tx):
        tx.put("7/a", "x")

    with pytest.raises(TypeError, match="AsyncClient"):
        kv.transact(unawaited)
    with pytest.raises(TypeError, match="use async def"):
        asyncio.run(coracle.async_client(keyspace="orders").transact(lambda tx: tx.put("7/a", "x")))
    with pytest.raises(TypeError, match="value must be str or bytes"):
        kv.transact(lambda tx: tx.put("7/a", 1))
    with pytest.raises(InvalidArgumentError, match="entit"):
        kv.transact(lambda tx: (tx.put("8/a", "x"), tx.scan()))
    with pytest.raises(TransactionConflictError, match="7/busy"):
        kv.transact(lambda tx: (tx.get("7/busy"), kv.increment("7/busy"), tx.put("7/a", "x")))
    assert kv.multi_get(["7/a", "8/a"]) == [None, None]


def test_a_generator_is_no_transaction(coracle, kv):
    def plain(tx):
        yield tx.put("7/a", "x")

    async def awaited(tx):
        yield tx.put("7/a", "x")

    for function in (plain, awaited, lambda tx: (tx.put(key, "x") for key in ["7/a"])):
        with pytest.raises(TypeError, match="return a list"):
            kv.transact(function)
        with pytest.raises(TypeError, match="return a list"):
            asyncio.run(coracle.async_client().transact(function))
    assert list(kv.transact(lambda tx: (entry for entry in tx.multi_get(["7/a"])))) == [None]


def test_a_transaction_keeps_and_sets_a_ttl(kv):
    kv.put("7/text", "helo", ttl=3600)
    expiry = kv.get("7/text").expires_at_ms
    kv.transact(lambda tx: tx.put("7/text", tx.get("7/text").text + "!", keep_ttl=True))
    assert (kv.get("7/text").text, kv.get("7/text").expires_at_ms) == ("helo!", expiry)
    kv.transact(lambda tx: tx.touch("7/text", None))
    assert kv.get("7/text").expires_at_ms is None
    with pytest.raises(ConditionFailedError, match="7/absent"):
        kv.transact(lambda tx: tx.touch("7/absent", 60))


@pytest.mark.parametrize("has_started", [False, True])
def test_a_task_that_nobody_awaits_commits_nothing(coracle, has_started):
    kv, tasks = coracle.async_client(), []

    async def lower(tx):
        [stock] = await asyncio.gather(tx.get("stock"))
        tx.put("stock", str(int(stock) - 1))

    async def order(tx):
        tx.put("order", "tea")
        tasks.append(asyncio.create_task(lower(tx)))
        if has_started:
            await asyncio.sleep(0)

    async def main():
        await kv.put("stock", "5")
        with pytest.raises(InvalidArgumentError, match="await every task"):
            await kv.transact(order)
        await asyncio.gather(*tasks, return_exceptions=True)
        assert await kv.get("order") is None

    asyncio.run(main())


def test_a_read_that_the_function_has_cancelled_is_not_open(coracle):
    async def write(tx):
        read = asyncio.create_task(tx.get("a"))
        await asyncio.sleep(0)
        read.cancel()
        tx.put("b", "x")

    asyncio.run(coracle.async_client().transact(write))
    assert coracle.client().get("b")


def test_a_transaction_spans_keyspaces_scans_and_pushes(coracle, kv):
    coracle.client().queue("mails").create()
    kv.put("7/a", "1")

    def move(tx):
        tx.put("7/b", "2")
        keys = [item.key for item in tx.scan(prefix="7/", reverse=True)]
        tx.keyspace("default").put("count", str(len(keys)))
        tx.push("mails", "counted")
        return keys, tx.keyspace("default").get("count").text

    async def first(tx):
        return [item.key for item in await tx.keyspace("orders").scan(prefix="7/", limit=1)]

    assert kv.transact(move) == (["7/b", "7/a"], "2")
    assert kv.keyspace("default").get("count").text == "2"
    assert len(list(kv.keyspace("queues").scan(prefix="mails/due/"))) == 1
    assert asyncio.run(coracle.async_client().transact(first)) == ["7/a"]


@pytest.mark.filterwarnings("error")
def test_a_lock_excludes_others_and_its_guard_ends_with_it(kv):
    with kv.lock("7/lock") as first:
        assert first.is_held() and kv.try_lock("7/lock") is None
        assert not first.wait_lost(timeout=0.01)
        assert kv.batch([first.guard(), Put("7/a", "first")])
        with pytest.raises(TimedOutError, match="7/lock"):
            kv.lock("7/lock", timeout=0.05)
        with pytest.raises(TypeError, match="token"):
            pickle.dumps(first)
    assert not first.is_held() and first.wait_lost()
    with kv.lock("7/lock") as second:
        assert first.release() is False
        assert second.token > first.token and kv.get("7/lock")
        with pytest.raises(ConditionFailedError, match="7/lock"):
            kv.transact(lambda tx: (tx.check(first.guard()), tx.put("7/a", "stale")))
    assert kv.get("7/a").text == "first"
    with pytest.raises(InvalidArgumentError, match="at least 5s"):
        kv.lock("7/lock", ttl=1)


def test_a_lock_is_renewed_without_calls_until_its_key_goes(coracle):
    kv, holder = coracle.client(), coracle.client(idle_timeout=0.05)
    lock = holder.lock("lock", ttl=5)
    until(lambda: kv.get("lock").version > lock.token)
    kv.delete("lock")
    with pytest.raises(LockLostError, match="was lost"), lock:
        assert lock.wait_lost(timeout=60) and not lock.is_held()


def test_a_release_raises_a_loss_but_replaces_no_exception(coracle):
    kv = coracle.client()
    assert kv.lock("lock").release() is True
    lock = kv.lock("lock", ttl=3600)
    kv.delete("lock")
    with pytest.raises(LockLostError, match="was lost"):
        lock.release()
    assert lock.release() is False

    async def lose(work):
        async with coracle.async_client().lock("lock", ttl=3600):
            kv.delete("lock")
            work()

    with pytest.raises(LockLostError, match="was lost"):
        asyncio.run(lose(lambda: None))
    with pytest.raises(ZeroDivisionError, match="was lost"):
        asyncio.run(lose(lambda: 1 / 0))
    with pytest.raises(KeyError, match="was lost"), kv.lock("lock", ttl=3600):
        kv.delete("lock")
        raise KeyError("own")


def test_a_lock_writes_only_while_it_is_held(coracle, kv):
    with pytest.raises(LockLostError, match="nothing was written"), kv.lock("7/lock") as lock:
        assert lock.put("8/balance", "100") and lock.delete("8/old")
        assert [it.counter for it in lock.batch([Increment("8/balance", 10)]).results] == [110]
        assert not lock.batch([Put("8/balance", "0", if_absent=True)])
        kv.delete("7/lock")
        lock.put("8/balance", "stale")

    async def write():
        async with coracle.async_client(keyspace="orders").lock("7/lock") as lock:
            await lock.batch([Increment("8/balance", 50)])
        with pytest.raises(LockLostError):
            await lock.delete("8/balance")

    asyncio.run(write())
    assert kv.get("8/balance").text == "160"


def test_a_lock_keeps_its_client_until_it_is_lost(coracle, capfd):
    token = coracle.client().try_lock("lock", ttl=5).token
    gc.collect()
    kv, printed = coracle.client(), []
    until(lambda: kv.get("lock").version > token)
    kv.delete("lock")
    until(lambda: printed.append(capfd.readouterr().err) or "was lost" in "".join(printed))


@pytest.mark.filterwarnings("error")
def test_closing_releases_locks_and_ends_waits(coracle):
    kv, other = coracle.client(), coracle.client()
    with ThreadPoolExecutor() as pool, kv.lock("lock") as lock:
        waiting = pool.submit(kv.lock, "lock")
        kv.close()
        assert isinstance(waiting.exception(), ClosedError)
        assert not lock.is_held() and lock.wait_lost()
    until(lambda: other.get("lock") is None)


def test_tasks_transact_and_take_turns(coracle):
    kv = coracle.async_client()

    async def add(tx):
        tx.put("n", str(int(await tx.get("n") or 0) + 1))

    async def add_under_lock():
        async with kv.lock("lock") as lock:
            await kv.put("m", str(int(await kv.get("m") or 0) + 1))
        assert await lock.wait_lost()

    async def main():
        await asyncio.gather(*(kv.transact(add) for _ in range(4)))
        await asyncio.gather(*(add_under_lock() for _ in range(3)))
        return [int(entry) for entry in await kv.multi_get(["n", "m"])]

    assert asyncio.run(main()) == [4, 3]


def test_waiters_cost_requests_in_proportion_to_their_number(coracle):
    kv, waiters, holders = coracle.async_client(), 40, []

    async def hold(number):
        async with kv.lock("lock"):
            holders.append(number)
            await asyncio.sleep(0.005)

    async def main():
        await asyncio.gather(*(hold(number) for number in range(waiters)))
        return (await kv.stats()).calls

    began = time.monotonic()
    calls = asyncio.run(main())
    assert sorted(holders) == list(range(waiters))
    # The first waiter also polls, so a slow machine makes more calls.
    assert calls < 10 * waiters + 8 * (time.monotonic() - began)


def test_a_loss_that_only_the_release_finds_is_logged_once(coracle, capfd):
    kv = coracle.client()
    kept, gone = kv.lock("kept", ttl=3600), kv.lock("gone", ttl=3600)
    kv.delete("gone")
    with pytest.raises(LockLostError), gone:
        assert kept.release()
    printed = capfd.readouterr().err
    assert (printed.count('"kept" was lost'), printed.count('"gone" was lost')) == (0, 1)


def test_a_cancelled_task_leaves_no_lock(coracle):
    kv, other = coracle.async_client(attempt_timeout=0.2), coracle.client()

    async def main():
        coracle.lose_answers(1_000)
        task = asyncio.create_task(kv.lock("lock", ttl=3600))
        await asyncio.sleep(0)
        until(lambda: other.get("lock"))
        task.cancel()
        coracle.lose_answers(0)
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())
    until(lambda: other.get("lock") is None)


def test_observers_follow_the_leaders(coracle):
    election = coracle.client().election("leader")
    values = election.observe()
    assert next(values) is None
    with election.campaign("a"):
        assert next(values) == election.leader() == b"a"

    async def succeed():
        election = coracle.async_client().election("leader")
        async with election.campaign("b"):
            return [await anext(election.observe()), next(values)]

    assert asyncio.run(succeed()) == [b"b", b"b"]
    assert next(values) is None


def test_a_fork_leaves_the_lock_to_the_parent_and_the_exit_releases_it(server):
    source = """
        import os, signal, sys
        from coracle_kv import Client
        from programs import join

        kv = Client(sys.argv[1], timeout=30)
        lock = kv.lock("exit-lock", ttl=3600)
        if (child := os.fork()) == 0:
            assert not lock.is_held() and lock.wait_lost()
            lock.release()
            assert kv.try_lock("exit-lock") is None
            sys.exit()
        join(child)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            kv.lock("exit-lock")
        except KeyboardInterrupt:
            print(lock.is_held(), kv.get("exit-lock") is not None)
    """
    assert run(source, server.seeds) == "True True\n"
    with Client(server.seeds, timeout=30) as kv:
        until(lambda: kv.get("exit-lock") is None)
