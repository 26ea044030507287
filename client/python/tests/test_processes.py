"""Checks forks and pickles."""

import copy
import os
import pickle

import pytest
from coracle_kv import AsyncClient, Check, Client, CoracleError, Delete, Increment, Put
from programs import run


def test_what_eight_children_and_their_parent_count_adds_up(server):
    source = """
        import asyncio, sys, threading
        from coracle_kv import AsyncClient, Client
        from programs import fork, join

        seeds = sys.argv[1]
        used, unused = Client(seeds, timeout=30), Client(seeds, timeout=30)
        asynchronous = AsyncClient(seeds, timeout=30)
        seen = [used.increment("forks"), asyncio.run(asynchronous.increment("forks"))]
        done = threading.Event()

        def parent():
            while not done.is_set():
                seen.append(used.increment("forks"))

        def child():
            for _ in range(10):
                used.increment("forks")
                unused.increment("forks")
                asyncio.run(asynchronous.increment("forks"))
            join(fork(lambda: used.increment("forks")))

        threads = [threading.Thread(target=parent) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for each in [fork(child) for _ in range(8)]:
                join(each)
        finally:
            done.set()
        for thread in threads:
            thread.join()
        assert len(set(seen)) == len(seen)
        print(int(used.get("forks")) - len(seen))
    """
    assert int(run(source, server.seeds)) == 8 * 31


def test_fork_hooks_of_other_modules_may_make_calls(server):
    source = """
        import os, sys
        # Registered first, so that they run while the engine is paused.
        count = lambda: kv.increment("hooks")
        os.register_at_fork(before=count, after_in_parent=count, after_in_child=count)
        from coracle_kv import Client
        from programs import fork, join
        kv = Client(sys.argv[1], timeout=30)
        join(fork(count))
        print(count())
    """
    assert run(source, server.seeds) == "5\n"


@pytest.mark.parametrize(
    "call",
    [
        "cluster.client().increment('n')",
        "loop.run_until_complete(cluster.async_client().increment('n'))",
    ],
)
def test_a_fork_hook_may_need_a_lock_that_a_caller_holds(call):
    output = run(f"""
        import os, threading
        lock, holding, forking = threading.Lock(), threading.Event(), threading.Event()
        # Registered first, so that it runs while the engine is paused.
        os.register_at_fork(before=lambda: (forking.set(), lock.acquire()))
        import asyncio
        from coracle_kv.testing import MemoryCluster
        from programs import fork, join

        def work():
            with lock:
                holding.set()
                forking.wait()
                print({call})

        # Creating a loop later would need the lock of `logging`, which its own hook holds.
        cluster, loop = MemoryCluster(), asyncio.new_event_loop()
        threading.Thread(target=work).start()
        holding.wait()
        join(fork(lambda: MemoryCluster().client().put("k", "v")))
        print(cluster.client().increment("n"))
        loop.close()
    """)
    assert output == "1\n2\n"


def test_a_daemon_keeps_the_descriptors_that_it_reuses():
    run("""
        import asyncio, os
        from coracle_kv import _mailboxes
        from coracle_kv.testing import MemoryCluster
        from programs import fork, join

        def daemon():
            os.dup2(os.open(os.devnull, os.O_WRONLY), mailbox.fd)
            join(fork(lambda: os.write(mailbox.fd, b"log")))

        loop = asyncio.new_event_loop()
        loop.run_until_complete(MemoryCluster().async_client().connect())
        [mailbox] = _mailboxes._mailboxes
        join(fork(daemon))
        loop.close()
    """)


@pytest.mark.skipif(
    "CORACLE_MODULE_AS_PACKAGED" not in os.environ,
    reason="needs a module without the workspace's features; ./x clients builds one",
)
@pytest.mark.parametrize("start", ["join(fork(daemon))", "daemon()"])
def test_a_daemon_may_close_all_descriptors(server, tmp_path, start):
    source = f"""
        import os, sys
        from coracle_kv import Client
        from programs import fork, join

        def daemon():
            os.closerange(3, 1024)
            logs = [os.open(f"log-{{at}}", os.O_WRONLY | os.O_CREAT) for at in range(32)]
            with Client(sys.argv[1], timeout=30) as kv:
                kv.put("daemon", "started")
            assert not any(os.fstat(log).st_size for log in logs)

        with Client(sys.argv[1], timeout=30) as kv:
            kv.put("daemon", "starting")
        {start}
        print(Client(sys.argv[1], timeout=30).get("daemon").text)
    """
    assert run(source, server.seeds, cwd=tmp_path) == "started\n"


def test_only_the_parent_continues_a_call_that_waits_during_a_fork():
    output = run("""
        import os, signal, threading
        from coracle_kv import ClosedError
        from coracle_kv.testing import MemoryCluster
        from programs import join, until

        def send():
            until(lambda: cluster.counts().lost_answers)
            os.kill(os.getpid(), signal.SIGUSR1)

        def handler(*_):
            if child := os.fork():
                join(child)
                cluster.lose_answers(0)

        cluster = MemoryCluster()
        cluster.lose_answers(10**6)
        signal.signal(signal.SIGUSR1, handler)
        threading.Thread(target=send).start()
        try:
            print("parent", cluster.client(timeout=50, attempt_timeout=0.1).increment("n"))
        except ClosedError as error:
            print("child", error.outcome, flush=True)
            os._exit(0)
    """)
    assert output == "child unknown\nparent 1\n"


def test_a_client_and_its_mark_travel_to_a_spawned_process(server):
    source = """
        import functools, multiprocessing, sys
        from coracle_kv import Client, NotFoundError
        kv = Client(sys.argv[1], timeout=30).keyspace("orders")
        mark = kv.put("spawn/k", "v").mark
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            print(pool.apply(kv.get, ["spawn/k"], {"after_write": mark}).text)
            try:
                pool.apply(kv.keyspace("absent").get, ["k"])
            except NotFoundError as error:
                print(error.kind)
    """
    assert run(source, server.seeds) == "v\nNotFound\n"


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_is_pickled_as_its_settings(kind):
    client = kind(["127.0.0.1:1", "127.0.0.1:2"], zone="a").keyspace("orders")
    client = client.with_consistency("session")
    for other in [pickle.loads(pickle.dumps(client)), copy.deepcopy(client)]:
        assert repr(other) == f"{kind.__name__}('127.0.0.1:1,127.0.0.1:2', keyspace='orders')"
        assert other.__getstate__() == client.__getstate__()


def test_a_client_in_memory_is_not_pickled(coracle):
    with pytest.raises(TypeError, match="MemoryCluster"):
        pickle.dumps(coracle.client())


def test_results_and_operations_are_pickled(coracle):
    kv = coracle.client()
    things = [kv.put("k", "v", ttl=60), kv.get("k"), kv.put("k", "", if_absent=True), kv.stats()]
    things += [*kv.scan_pages(), kv.batch([Check("k", if_value="")])]
    things += [kv.delete_range(prefix="k")]
    things += [Put("k", "v"), Delete("k", if_version=1), Increment("k", ttl=1)]
    assert pickle.loads(pickle.dumps(things)) == things
    assert things[1] != things[4].items[0]


def test_exceptions_are_pickled(coracle):
    kv = coracle.client()
    kv.connect()
    coracle.delay(3600)
    with pytest.raises(TimeoutError) as raised:
        kv.put("k", "v", timeout=0.2)
    assert raised.value.request_id
    for error in [raised.value, *(kind("message") for kind in CoracleError.__subclasses__())]:
        other = pickle.loads(pickle.dumps(error))
        assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))
