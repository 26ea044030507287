"""Checks the blocking client under gevent and eventlet."""

import pytest
from programs import run

SETUPS = {
    "gevent": """
        import gevent as green, gevent.monkey
        gevent.monkey.patch_all()
        result, in_hub = green.Greenlet.get, green.get_hub().loop.run_callback
    """,
    "eventlet": """
        import warnings
        warnings.simplefilter("ignore")
        import eventlet as green
        green.monkey_patch()
        result = green.greenthread.GreenThread.wait
        in_hub = lambda work: green.hubs.get_hub().schedule_call_global(0, work)
    """,
}

COMMON = """
        import os
        from coracle_kv import ClosedError, Increment, _mailboxes
        from coracle_kv.testing import MemoryCluster
        from programs import descriptors, until
        cluster = MemoryCluster()
        kv = cluster.client(timeout=50, attempt_timeout=0.2)
        kv.connect()
        [mailbox] = _mailboxes._hubs.values()
"""


@pytest.fixture(params=SETUPS)
def run_green(request):
    return lambda source: run(SETUPS[request.param] + COMMON + source)


def test_a_thousand_greenlets_wait_without_more_descriptors(run_green):
    run_green("""
        before, kv = descriptors(), cluster.client(timeout=50, attempt_timeout=50)
        calls = [green.spawn(kv.increment, "n") for _ in range(1000)]
        green.sleep(0)
        assert mailbox.waiting and descriptors() <= before
        assert sorted(map(result, calls)) == list(range(1, 1001))
        assert kv.pipeline([Increment("a"), Increment("b", 2)]) == [1, 2]
        until(lambda: mailbox.reader is None)
    """)


def test_calls_survive_timeouts_a_killed_reader_and_a_fork(run_green):
    output = run_green("""
        in_hub(lambda: print("hub", kv.increment("hub"), flush=True))
        until(lambda: kv.get("hub"))
        cluster.lose_answers(10**6)
        with green.Timeout(0.01, False):
            kv.put("k", "v")
        assert not mailbox.waiting

        def count():
            try:
                return kv.increment("n")
            except ClosedError as error:
                return error.outcome
        call = green.spawn(count)
        until(lambda: mailbox.waiting and mailbox.reader)
        mailbox.reader.kill()
        if not (child := os.fork()):
            print("child", result(call), MemoryCluster().client().increment("n"), flush=True)
            os._exit(0)
        os.waitpid(child, 0)
        cluster.lose_answers(0)
        print("parent", result(call))
    """)
    assert output == "hub 1\nchild unknown 1\nparent 1\n"
