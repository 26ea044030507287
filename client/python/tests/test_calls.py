"""Checks each call of both clients against the cluster in memory."""

import asyncio
import inspect
import json
import tomllib
from datetime import timedelta
from pathlib import Path

import coracle_kv
import pytest
from coracle_kv import (
    AsyncClient,
    Check,
    Client,
    ClosedError,
    Delete,
    Increment,
    InvalidArgumentError,
    NotFoundError,
    Put,
    TooLargeError,
)
from programs import until


class Awaited:
    """Makes the calls of an `AsyncClient` from blocking code."""

    def __init__(self, client):
        self.client = client

    def __getattr__(self, name):
        async def finish(result):
            return [part async for part in result] if inspect.isasyncgen(result) else await result

        def call(*arguments, **options):
            result = getattr(self.client, name)(*arguments, **options)
            if isinstance(result, AsyncClient):
                return Awaited(result)
            return asyncio.run(finish(result))

        return call


@pytest.fixture(params=["blocking", "asyncio"])
def kv(request, coracle):
    coracle.create_keyspace("orders", "delimiter:/")
    if request.param == "blocking":
        return coracle.client(attempt_timeout=0.2)
    return Awaited(coracle.async_client(attempt_timeout=0.2))


def test_both_clients_have_the_same_calls():
    def parameters(call):
        found = dict(inspect.signature(call).parameters)
        if call.__name__ == "transact":
            # Only the type of its function differs.
            found["function"] = found["function"].replace(annotation=None)
        return found

    def calls(kind):
        return {
            name: (parameters(call), call.__doc__)
            for name, call in vars(kind).items()
            if not name.startswith("_")
        }

    assert calls(Client) == calls(AsyncClient)
    assert all(doc for _, doc in calls(Client).values())
    assert all(hasattr(coracle_kv, name) for name in coracle_kv.__all__)


def test_the_package_has_the_workspaces_version():
    manifest = tomllib.loads((Path(__file__).parents[3] / "Cargo.toml").read_text())
    assert manifest["workspace"]["package"]["version"] == coracle_kv.__version__


def test_values_come_back_as_bytes_text_and_json(kv):
    written = kv.put("schlüssel", json.dumps({"ä": 1}, ensure_ascii=False))
    entry = kv.get("schlüssel".encode())
    assert (entry.value, entry.text, entry.json()) == ('{"ä": 1}'.encode(), '{"ä": 1}', {"ä": 1})
    assert (entry.version, entry.expires_at_ms) == (written.version, None)
    for value in [b"", bytearray(b"\xff"), memoryview(b"abcd")[::2]]:
        kv.put("k", value)
        assert kv.get("k") and kv.get("k").value == bytes(value)
    assert kv.delete("k") and kv.delete("k") and kv.get("k") is None


def test_binary_data_names_its_attribute(kv):
    kv.put(b"\xff", b"\xfe" * 1000)
    [item] = kv.scan()
    assert item.key_bytes == b"\xff" and len(repr(item)) < 400
    for attribute, advice in [("key", "key_bytes"), ("text", "value")]:
        with pytest.raises(UnicodeDecodeError, match=f"use .{advice}"):
            getattr(item, attribute)


def test_a_failed_condition_is_a_false_result(kv):
    first = kv.put("k", "a", if_absent=True)
    assert first and first.mark and first.current is None
    for failed in [
        kv.put("k", "b", if_absent=True),
        kv.put("k", "b", if_version=first.version + 1),
        kv.put("k", "b", if_value=""),
        kv.delete("k", if_value="b"),
    ]:
        assert not failed
        assert (failed.version, failed.mark, failed.current) == (None, None, kv.get("k"))
    assert kv.put("k", "b", if_version=first.version)
    assert kv.get("k", at=first.version).text == "a"
    assert kv.delete("k", if_value="b")


def test_counters_keep_their_ttl(kv, coracle):
    assert kv.increment("n", ttl=timedelta(minutes=1)) == 1
    expiry = kv.get("n").expires_at_ms
    assert 50_000 < expiry - kv.server_time_ms() < 70_000
    assert (kv.increment("n", 5, ttl=3600), kv.increment("n", -7)) == (6, -1)
    assert (int(kv.get("n")), kv.get("n").expires_at_ms) == (-1, expiry)
    kv.increment("kept", ttl=60)
    kv.increment("kept", keep_ttl=False)
    kv.put("value", "v", ttl=60.5)
    coracle.advance(61)
    assert [entry and int(entry) for entry in kv.multi_get(["n", "kept", "value"])] == [
        None,
        2,
        None,
    ]


def test_a_lost_answer_counts_once(kv, coracle):
    coracle.lose_answers(1)
    assert kv.increment("n") == 1
    assert coracle.counts().duplicates >= 1
    assert kv.stats().requests > kv.stats().calls == 1


def test_a_batch_applies_all_or_nothing(kv):
    orders = kv.keyspace("orders")
    orders.put("7/state", "open")
    pay = [Increment("7/events", 3), Put("7/state", "paid", if_value="open"), Delete("7/cart")]
    paid = orders.batch([*pay, Check("7/refund", if_absent=True)])
    assert paid and paid.mark and paid.results[0].counter == 3
    again = orders.batch(iter(pay))
    assert not again and again.current.text == "paid"
    assert [result.condition_failed for result in again.results] == [False, True, False]
    assert int(orders.get("7/events")) == 3 and kv.get("7/events") is None
    assert orders.batch([Put("7/a", "x"), Put("8/a", "y", keyspace="default")])
    orders.pipeline([Put("9/a", "z", keyspace="default")])
    assert [entry.text for entry in kv.multi_get(["8/a", "9/a"])] == ["y", "z"]


def test_a_pipeline_reports_each_write(kv, monkeypatch):
    monkeypatch.setattr("coracle_kv._pipeline.PIPELINE_PENDING_MAX", 7)
    assert kv.pipeline(Increment(f"n{n}", n) for n in range(30)) == list(range(30))
    mixed = [Put("n1", "x", if_absent=True), Put("big", bytes(2 << 20)), Delete("n2")]
    held, error, deleted = kv.pipeline(mixed, raise_on_error=False)
    assert held.current.text == "1" and isinstance(error, TooLargeError) and deleted
    with pytest.raises(TooLargeError):
        kv.pipeline(mixed)
    with pytest.raises(InvalidArgumentError):
        kv.pipeline([Put("unsent", ""), Put("k", "", ttl=0)])
    assert kv.get("unsent") is None and kv.pipeline([]) == kv.multi_get([]) == []


def test_a_pipeline_applies_the_writes_of_one_key_in_order(coracle, kv):
    kv.put("cart", "old")
    # Each first write is sent again, so one that did not wait for it would overtake it.
    for key in ("cart", b"cart", bytearray(b"cart")):
        coracle.lose_requests(1)
        kv.pipeline([Delete("cart"), Put(key, "new", keyspace="default")])
        assert kv.get("cart").text == "new"
    counts = [Increment(f"n{n % 2}") for n in range(6)]
    assert kv.pipeline([*counts, Increment("n0", keyspace="orders")]) == [1, 1, 2, 2, 3, 3, 1]


def test_a_pipeline_sends_no_write_that_an_earlier_one_could_overtake(coracle, kv):
    refused, stored = kv.pipeline([Put("k", bytes(2 << 20)), Put("k", "")], raise_on_error=False)
    assert isinstance(refused, TooLargeError) and stored
    coracle.lose_answers(1_000)
    results = kv.pipeline([Put("k", "1"), Put("k", "2")], raise_on_error=False, timeout=0.3)
    coracle.lose_answers(0)
    assert [error.outcome for error in results] == ["unknown", "not_applied"]
    assert kv.get("k").text == "1"


def test_a_partly_applied_pipeline_is_not_reported_as_safe_to_repeat(kv, monkeypatch):
    monkeypatch.setattr("coracle_kv._pipeline.PIPELINE_PENDING_MAX", 2)
    big, count = Put("big", bytes(2 << 20)), Increment("n", 0)
    for operations, outcome in [
        ([big, count], "unknown"),
        ([count, count, big], "unknown"),
        ([big, Delete("n", if_value="other")], "not_applied"),
    ]:
        with pytest.raises(TooLargeError) as raised:
            kv.pipeline(operations)
        assert raised.value.outcome == outcome


def test_scans_page_and_resume(kv):
    keys = [f"a/{n:02}" for n in range(40)]
    kv.pipeline(Put(key, bytes(4096)) for key in [*keys, "b"])
    assert [item.key for item in kv.scan(prefix="a/", page_bytes=16384)] == keys
    assert [item.key for item in kv.scan("a/05", "a/30", reverse=True, limit=2)] == ["a/29", "a/28"]
    assert {item.value for item in kv.scan(keys_only=True)} == {b""}
    options = {"prefix": "a/", "limit": 30, "page_bytes": 16384}
    first, *_, last = kv.scan_pages(**options)
    assert last.is_last and not first.is_last
    kv.delete("a/29")
    rest = kv.scan(**options, resume=first.resume_token)
    assert [item.key for item in [*first.items, *rest]] == keys[:30]


def test_a_slow_reader_renews_its_scan_within_a_page(kv, coracle, monkeypatch):
    keys = [f"a/{n:02}" for n in range(40)]
    kv.pipeline(Put(key, bytes(4096)) for key in keys)

    def requests():
        before = coracle.counts().requests
        assert [item.key for item in kv.scan(page_bytes=65536)] == keys
        return coracle.counts().requests - before

    plain = requests()
    monkeypatch.setattr("coracle_kv._scans.RENEW_AFTER", 0)
    assert requests() >= plain + 20


def test_ranges_are_deleted_whole_in_steps_and_atomically(kv):
    orders = kv.keyspace("orders")
    orders.pipeline(Put(f"{entity}/{n}", "") for entity in "abcd" for n in range(5))
    assert orders.delete_range(prefix="a/").deleted == 5
    assert orders.delete_range("b/1", "b/3", atomic=True).deleted == 2
    *earlier, last = orders.delete_range_steps(start="c", all=True, step_keys=2)
    assert earlier and last.done and last.deleted == 10
    assert [item.key for item in orders.scan()] == ["b/0", "b/3", "b/4"]
    assert orders.delete_range(all=True).deleted == 3


@pytest.mark.parametrize("call", ["delete_range", "delete_range_steps"])
@pytest.mark.parametrize(
    ("bounds", "named", "advice", "left"),
    [
        (["b"], {}, "prefix=", "abc"),
        (["b", None], {}, "prefix=", "abc"),
        (["b"], {"prefix": ""}, "prefix=", "abc"),
        (["b"], {"all": True}, "prefix=", "abc"),
        (["", "c"], {}, "all=True", "abc"),
        ([], {}, "all=True", "abc"),
        ([], {"prefix": ""}, "all=True", "abc"),
        ([], {"start": "b", "end": None}, "all=True", "abc"),
        ([], {"end": "b"}, "all=True", "abc"),
        ([], {"start": "b", "all": True}, None, "a"),
        ([], {"end": "b", "all": True}, None, "bc"),
        (["b", "c"], {}, None, "ac"),
        (["b"], {"end": "c"}, None, "ac"),
        (["b"], {"prefix": "b"}, None, "ac"),
        ([], {"all": True}, None, ""),
        ([], {"all": True, "prefix": "b"}, None, "ac"),
    ],
)
def test_an_open_range_is_deleted_only_on_request(kv, call, bounds, named, advice, left):
    def delete():
        result = getattr(kv, call)(*bounds, **named)
        return list(result) if call == "delete_range_steps" else result

    kv.pipeline(Put(key, "") for key in "abc")
    if advice:
        with pytest.raises(InvalidArgumentError, match=advice):
            delete()
    else:
        delete()
    assert "".join(item.key for item in kv.scan()) == left


@pytest.mark.parametrize(("reports", "outcome"), [(1, "not_applied"), (2, "unknown")])
def test_a_failure_after_a_deleting_step_has_an_unknown_outcome(coracle, reports, outcome):
    def blocking(kv):
        steps = kv.delete_range_steps(prefix="k", step_keys=1)
        for _ in range(reports):
            next(steps)
        kv.close()
        next(steps)

    async def awaiting(kv):
        steps = kv.delete_range_steps(prefix="k", step_keys=1)
        for _ in range(reports):
            await anext(steps)
        await kv.close()
        await anext(steps)

    for run in [
        lambda: blocking(coracle.client()),
        lambda: asyncio.run(awaiting(coracle.async_client())),
    ]:
        coracle.client().pipeline(Put(f"k{n}", "") for n in range(30))
        with pytest.raises(ClosedError) as raised:
            run()
        assert raised.value.outcome == outcome
        assert ("earlier steps" in str(raised.value)) == (outcome == "unknown")


def test_only_a_sound_mark_lets_a_replica_answer(kv):
    mark = kv.put("k", "new").mark
    relaxed = kv.with_consistency("any", any_replica=True)
    for unsound in [None, "", mark[:-3], "\udc80"]:
        assert relaxed.get("k", after_write=unsound).text == "new"
    assert kv.stats().nearest == 0
    assert kv.get("k", after_write=mark).text == "new"
    assert kv.stats().nearest == 1


def test_relaxed_reads_go_to_the_nearest_replica(kv, coracle):
    kv.put("k", "v")
    kv.get("k", consistency="session")
    kv.get("k", max_staleness=timedelta(seconds=1))
    kv.multi_get(["k"], any_replica=True)
    kv.with_consistency("any").keyspace("default").get("k")
    kv.with_consistency("any").get("k", consistency="linearizable")
    assert kv.stats().nearest == 4
    other = coracle.client(consistency="session")
    other.take_in(kv.session_mark())
    assert other.get("k").text == "v"
    with pytest.raises(InvalidArgumentError):
        kv.take_in(b"damaged")


@pytest.mark.parametrize(
    ("call", "kind", "advice"),
    [
        (lambda kv: kv.set("k", "v"), AttributeError, "use put"),
        (lambda kv: kv.incr("k"), AttributeError, "use increment"),
        (lambda _: Client("redis://:secret@127.0.0.1:7400"), ValueError, "Redis URL"),
        (lambda kv: kv.put("k", 1), TypeError, "value must be str or bytes, not int: convert"),
        (lambda kv: kv.put("k", {}), TypeError, "json.dumps"),
        (lambda kv: kv.get(None), TypeError, "key must be str or bytes, not None"),
        (lambda kv: kv.get("\udc80"), ValueError, "surrogate"),
        (lambda kv: kv.get(""), ValueError, "key"),
        (lambda kv: kv.put("k", "v", if_version=None), TypeError, "unconditional"),
        (lambda kv: kv.put("k", "v", if_absent=None), TypeError, "unconditional"),
        (lambda kv: kv.delete("k", if_value=None), TypeError, "unconditional"),
        (lambda kv: Put("k", "v", if_value=None), TypeError, "unconditional"),
        (lambda kv: kv.put("k", "v", if_absent=True, if_value=""), TypeError, "one condition"),
        (lambda kv: kv.put("k", "v", if_version=-1), ValueError, "if_version is out of range"),
        (lambda kv: kv.put("k", "v", if_version=0), ValueError, "if_absent=True"),
        (lambda kv: kv.batch([Put("k", "v", if_version=0)]), ValueError, "if_absent=True"),
        (lambda kv: kv.put("k", "v", ttl=0), ValueError, "ttl is zero"),
        (lambda kv: kv.put("k", "v", ttl="60"), TypeError, "seconds or a timedelta"),
        (lambda kv: kv.put("k", "v", ttl=float("inf")), ValueError, "(?i)ttl"),
        (lambda kv: kv.get("k", timeout=float("nan")), ValueError, "timeout"),
        (lambda kv: kv.get("k", consistency="strong"), ValueError, "linearizable"),
        (lambda kv: kv.increment("k", 1.5), TypeError, "by must be an int"),
        (lambda kv: kv.increment("k", 2**63), ValueError, "signed 64-bit"),
        (lambda kv: kv.multi_get("key"), TypeError, "list of keys"),
        (lambda kv: kv.delete_range(all="no"), TypeError, "True or False"),
        (lambda kv: kv.delete_range("a", start="b"), TypeError, "one start and one end"),
        (lambda kv: kv.delete_range("a", "b", "c"), TypeError, "one start and one end"),
        (lambda kv: kv.batch([("k", "v")]), TypeError, "not tuple"),
        (lambda kv: kv.pipeline([Check("k", if_absent=True)]), TypeError, "needs a batch"),
        (lambda kv: kv.keyspace("absent").get("k"), NotFoundError, "absent"),
        (lambda kv: Client(""), ValueError, "seed"),
    ],
)
def test_mistakes_say_what_to_do(coracle, call, kind, advice):
    with pytest.raises(kind, match=advice):
        call(coracle.client())
    assert coracle.counts().writes == 0


def test_closing_ends_all_keyspaces(kv, coracle):
    kv.connect()
    assert coracle.connections() > 0
    kv.keyspace("orders").close()
    kv.close()
    with pytest.raises(ClosedError):
        kv.get("k")
    until(lambda: coracle.connections() == 0)


def test_with_closes_only_the_client_that_owns_the_connections(coracle):
    async def awaiting():
        async with coracle.async_client() as kv:
            async with kv.keyspace("default"), kv.with_consistency("any"):
                pass
            await kv.put("k", "v")
        await kv.get("k")

    with coracle.client() as kv:
        with kv.keyspace("default"), kv.with_consistency("any"):
            pass
        kv.put("blocking", "v")
    with pytest.raises(ClosedError):
        kv.get("k")
    with pytest.raises(ClosedError):
        asyncio.run(awaiting())
    assert coracle.client().get("k").text == "v"


def test_unused_clients_release_their_connections(coracle):
    coracle.client().connect()
    idle = coracle.client(idle_timeout=0.05)
    idle.put("k", "v")
    until(lambda: coracle.connections() == 0)
    assert idle.get("k").text == "v"


def test_calls_survive_a_failover(kv, coracle):
    for node in coracle.nodes():
        coracle.fail_over(node)
        assert kv.pipeline(Increment(f"n{n}") for n in range(8)) == [node] * 8
        coracle.restart(node)
