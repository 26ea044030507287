"""Checks threads, event loops, timeouts, cancellation, signals and the exit of a program."""

import asyncio
import contextlib
import gc
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from coracle_kv import ClosedError, CoracleError, OverloadedError, _native
from programs import descriptors, run, until

# Longer than any test, so that the delayed call stays pending.
FOREVER = 3600
ABSENT = ("if_absent", True)


def test_threads_and_their_loops_share_a_client(coracle):
    blocking, asynchronous = coracle.client(), coracle.async_client()

    async def gather():
        return await asyncio.gather(*(asynchronous.increment("n") for _ in range(50)))

    def count(thread):
        return asyncio.run(gather()) if thread % 2 else [blocking.increment("n") for _ in range(50)]

    with ThreadPoolExecutor(16) as pool:
        counts = [n for part in pool.map(count, range(16)) for n in part]
    assert sorted(counts) == list(range(1, 801))


def test_a_thousand_loops_leave_no_descriptor_open(coracle):
    kv = coracle.async_client()
    asyncio.run(kv.connect())
    gc.collect()
    gc.disable()
    try:
        before = descriptors()
        for _ in range(1000):
            asyncio.run(kv.stats())
        until(lambda: descriptors() <= before)
    finally:
        gc.enable()


def test_a_loop_that_is_dropped_in_mid_call_is_freed():
    run("""
        import asyncio, gc, warnings, weakref
        from coracle_kv.testing import MemoryCluster
        warnings.simplefilter("ignore")
        cluster, loop = MemoryCluster(), asyncio.new_event_loop()
        cluster.delay(3600)
        loop.set_exception_handler(lambda *_: None)
        loop.create_task(cluster.async_client().get("k"))
        loop.run_until_complete(asyncio.sleep(0))
        loop = weakref.ref(loop)
        gc.collect()
        assert loop() is None
    """)


def test_other_threads_run_while_a_call_waits_and_closing_ends_it(coracle):
    kv = coracle.client(timeout=FOREVER)
    coracle.lose_answers(10**6)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(kv.put, "k", "v")
        until(lambda: coracle.counts().writes)
        assert not call.done()
        kv.close()
    assert isinstance(call.exception(), ClosedError) and call.exception().outcome == "unknown"


@pytest.mark.parametrize("style", ["blocking", "asyncio"])
def test_a_call_ends_within_50_ms_of_its_timeout(coracle, style):
    kv = coracle.client() if style == "blocking" else coracle.async_client()
    finish = asyncio.run if style == "asyncio" else lambda result: result
    finish(kv.put("k", "v"))
    coracle.delay(FOREVER)
    times = []
    # The best of several counts, because a busy machine may delay any one.
    while len(times) < 20 and min(times, default=1) > 0.15:
        started = time.monotonic()
        with pytest.raises(TimeoutError) as raised:
            finish(kv.put("k", "v", timeout=0.1))
        times.append(time.monotonic() - started)
    assert 0.09 < min(times) <= 0.15
    assert (raised.value.outcome, raised.value.retryable) == ("unknown", False)


def test_an_unreachable_cluster_is_a_connection_error(coracle):
    for node in coracle.nodes():
        coracle.stop(node)
    with pytest.raises(ConnectionError) as raised:
        coracle.client().put("k", "v", timeout=0.2)
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", True)


def test_cancelling_frees_a_place(coracle, monkeypatch):
    monkeypatch.setattr("coracle_kv._mailboxes.run_briefly", lambda: False)
    kv = coracle.async_client(timeout=FOREVER)

    async def main():
        task = asyncio.create_task(kv.get("k"))
        await asyncio.sleep(0)
        # While the engine is paused, filling all places costs no requests.
        mailbox = _native.Mailbox(False, 1)
        others = [kv._calls.stats() for _ in range(65_535)]
        assert not any(map(mailbox.submit, others))
        with pytest.raises(OverloadedError):
            await kv.get("k")
        task.cancel()
        await asyncio.wait([task])
        others.append(kv._calls.stats())
        assert mailbox.submit(others[-1]) is None
        for call in others:
            call.cancel()

    _native.pause()
    try:
        asyncio.run(main())
    finally:
        _native.resume()
    assert asyncio.run(kv.get("k")) is None


PENDING = """
    import asyncio, atexit, gc, os, signal, threading, time
    from coracle_kv import Put
    from coracle_kv.testing import MemoryCluster
    from programs import until

    cluster = MemoryCluster()
    kv = cluster.client(timeout=3600, attempt_timeout=3600)

    def signal_during_write(number):
        seen = cluster.counts().lost_answers
        cluster.lose_answers(1)
        def send():
            until(lambda: cluster.counts().lost_answers > seen)
            os.kill(os.getpid(), number)
        threading.Thread(target=send).start()
"""


@pytest.mark.parametrize(
    "call",
    [
        "kv.put('k', 'v')",
        "kv.pipeline([Put('k', 'v')])",
        "asyncio.run(cluster.async_client(timeout=3600, attempt_timeout=3600).put('k', 'v'))",
    ],
)
def test_ctrl_c_ends_a_call_and_the_client_goes_on(call):
    output = run(f"""{PENDING}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal_during_write(signal.SIGINT)
    try:
        {call}
    except KeyboardInterrupt:
        print(kv.increment("n"), kv.get("k").text)
    """)
    assert output == "1 v\n"


def test_signal_handlers_and_finalizers_may_make_calls():
    output = run(f"""{PENDING}
    def handler(*_):
        raise LookupError(kv.increment("n"))
    signal.signal(signal.SIGUSR1, handler)
    signal_during_write(signal.SIGUSR1)
    try:
        kv.put("k", "v")
    except LookupError as error:
        print(error)

    class Cycle:
        def __init__(self):
            self.cycle = self
        def __del__(self):
            kv.increment("finalized")
    for n in range(200):
        gc.set_threshold(1 + n % 20)
        Cycle()
        assert [entry.text for entry in kv.multi_get(["k", "n"])] == ["v", "1"]
    gc.collect()
    print(kv.get("finalized").text)
    """)
    assert output == "1\n200\n"


def test_no_finalizer_runs_inside_the_native_module(coracle):
    kv, mailbox, answers, inside = coracle.client(), _native.Mailbox(False, 1), [], []
    # More tuples than the interpreter keeps for reuse.
    for _ in range(5):
        check = ("check", "k", None, None, None, False, ABSENT, None)
        mailbox.submit(kv._calls.batch([check] * 1000, None))

    def take():
        mailbox.take_into(answers)
        return len(answers) == 5

    def record(*_):
        inside.append(sys._getframe(1).f_code is take.__code__)

    gc.callbacks.append(record)
    try:
        until(take)
    finally:
        gc.callbacks.remove(record)
    assert gc.isenabled() and not (any(inside) and sys.version_info < (3, 12))


@pytest.mark.parametrize("line", range(1, 12))
def test_an_interrupted_event_loop_loses_no_answer(coracle, line):
    kv, lines = coracle.async_client(), iter(range(1, 100))

    def interrupt(frame, event, _):
        if frame.f_code.co_name != "deliver":
            return None
        if event == "line" and next(lines) == line:
            raise KeyboardInterrupt
        return interrupt

    async def main():
        async with asyncio.timeout(20):
            return [await kv.increment("n") for _ in range(3)]

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        task, tracer = loop.create_task(main()), sys.gettrace()
        sys.settrace(interrupt)
        try:
            with pytest.raises(KeyboardInterrupt):
                loop.run_until_complete(task)
        finally:
            sys.settrace(tracer)
        assert loop.run_until_complete(task) == [1, 2, 3]


@pytest.mark.parametrize("attempt", range(3))
def test_a_program_exits_in_mid_call_and_atexit_may_call(attempt):
    output = run(f"""{PENDING}
    def work():
        while True:
            kv.increment("n")
            kv.get("n").json()
    for _ in range(4):
        threading.Thread(target=work, daemon=True).start()
    until(lambda: cluster.counts().writes > 10)
    atexit.register(lambda: print(kv.increment("at exit")))
    """)
    assert output == "1\n"


def test_a_lack_of_descriptors_says_what_to_do(coracle, monkeypatch):
    def refuse(*_):
        raise OSError(24, "Too many open files")

    monkeypatch.setattr("coracle_kv._mailboxes._idle", [])
    monkeypatch.setattr("coracle_kv._mailboxes.Mailbox", refuse)
    with pytest.raises(CoracleError, match="ulimit -n"):
        coracle.client().get("k")
