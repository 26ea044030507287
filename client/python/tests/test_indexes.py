"""Tests indexes, appends, times of expiry and keys from parts, in memory and on a real node."""

import asyncio
import json
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pytest
from coracle_kv import (
    Append,
    Check,
    ConditionFailedError,
    ConflictError,
    Increment,
    InvalidArgumentError,
    NotFoundError,
    Put,
    Touch,
    key,
    split_key,
)

CASES = Path(__file__).parents[2] / "go/testdata/key_parts.txt"


@pytest.fixture
def kv(clients):
    return clients[0]


def keys(items):
    return [item.key for item in items]


def store(kv, values):
    kv.batch(Put(name, value) for name, value in values.items())


def test_an_index_is_declared_listed_and_dropped(kv):
    store(kv, {"a/member/ada": "", "b/member/ada": "", "b/guest/ada": "", "b/member/bob": ""})
    reports = []
    info = kv.create_index("joined", ["key[2]"], match="*/member/*", on_progress=reports.append)
    assert (info.name, info.fields, info.match) == ("joined", ["key[2]"], "*/member/*")
    assert info.filled and info.shards_filled == info.shards > 0 and reports[-1] == info
    assert keys(kv.index("joined").scan("ada")) == ["a/member/ada", "b/member/ada"]
    assert kv.create_index("joined", ("key[2]",), match="*/member/*", timeout=60).filled
    with pytest.raises(ConflictError):
        kv.create_index("joined", ["key[2]"])
    with pytest.raises(InvalidArgumentError):
        kv.create_index("wrong", ["author"])
    assert [it.name for it in kv.indexes()] == ["joined"]
    assert kv.drop_index("joined") and not kv.drop_index("joined") and kv.indexes() == []
    with pytest.raises(NotFoundError, match="joined"):
        kv.index("joined").list("ada", limit=1)


def test_a_query_is_bounded_and_pages_in_both_directions(kv):
    kv.create_index("by-author", ["$.author", "$.at"])
    # The order of the keys is the opposite of the index's.
    names = [f"{9 - at}/m" for at in range(10)]
    values = [json.dumps({"author": "ada", "at": at, "text": "x" * 5000}) for at in range(10)]
    store(kv, dict(zip(names, values, strict=True)) | {"z/m": '{"author": "bob", "at": 4}'})
    index = kv.index("by-author")
    assert keys(index.scan("ada", page_bytes=16384)) == names
    assert keys(index.scan("ada", gt=2, lte=4)) == names[3:5]
    assert keys(index.scan("ada", gte=2, lt=4, reverse=True)) == [names[3], names[2]]
    assert keys(index.scan(gt="ada")) == keys(index.scan(b"bob", 4)) == ["z/m"]
    assert [item.value for item in index.scan(limit=2, keys_only=True)] == [b"", b""]
    for reverse in [False, True]:
        first = index.list("ada", limit=6, reverse=reverse)
        second = index.list("ada", limit=6, reverse=reverse, cursor=first.cursor)
        assert keys(first.items + second.items) == (names[::-1] if reverse else names)
        assert second.cursor is None and first.items[0].json()["author"] == "ada"


def test_values_keep_their_kind_and_all_their_digits(kv):
    fields = ["true", "1", '"1"', "0.1", "9007199254740992", "9007199254740993", str(10**30 + 1)]
    fields += ["0.10000000000000000001", "1e-7", "false", "0", "null", "[1]"]
    store(kv, {f"k/{field}": f'{{"n": {field}}}' for field in fields} | {"k/text": "no JSON"})
    kv.create_index("n", ["$.n"])
    index = kv.index("n")
    values = [True, 1, "1", 0.1, 2**53, 2**53 + 1, 10**30 + 1, Decimal(fields[7]), 1e-7, False, 0]
    for value, field in zip(values, fields, strict=False):
        assert keys(index.scan(value)) == [f"k/{field}"], value
    assert keys(index.scan(1.0)) == keys(index.scan(Decimal("10E-1"))) == ["k/1"]
    assert keys(index.scan(gt=2**53, lt=10**40)) == [f"k/{field}" for field in fields[5:7]]
    assert sorted(keys(index.left_out())) == ["k/[1]", "k/text"]


def test_asyncio_queries_a_snapshot_and_appends(clients):
    _, kv, _ = clients

    async def post(tx):
        return tx.append("a/msg/", '{"author": "ada"}', counter="a/last")

    async def main():
        assert (await kv.create_index("by-author", ["$.author"])).filled
        assert await kv.append("a/msg/", '{"author": "ada"}', counter="a/last") == 1
        before = (await kv.snapshot()).index("by-author")
        assert (await kv.transact(post)).value == 2
        assert [item.key async for item in before.scan("ada")] == [key("a", "msg", 1)]
        assert len((await before.list("ada", limit=9)).items) == 1
        assert len((await kv.index("by-author").list("ada", limit=9)).items) == 2
        assert len(await kv.indexes()) == 1 and await kv.drop_index("by-author")

    asyncio.run(main())


def test_appends_are_numbered_alone_in_batches_and_in_transactions(kv):
    assert kv.append("a/m/", "1", counter="a/last", ttl=600) == 1
    both = [Append("a/m/", text, counter="a/last") for text in "23"]
    batch = kv.batch([Increment("b/posts", 7), *both])
    assert [result.counter for result in batch.results] == [7, 2, 3]
    assert not kv.batch([*both, Check("a/last", if_absent=True)])
    runs = []

    def post(tx):
        tx.get("b/posts")
        if not runs:
            kv.increment("b/posts")
        runs.append([tx.append("a/m/", text, counter="a/last") for text in "45"])
        with pytest.raises(InvalidArgumentError, match="no number before"):
            str(runs[-1][0])
        return runs[-1]

    assert [int(number) for number in kv.transact(post)] == [4, 5]
    with pytest.raises(InvalidArgumentError, match="no number before"):
        int(runs[0][0])
    stored = [(split_key(item.key)[2], int(item)) for item in kv.scan(prefix="a/m/")]
    assert stored == [(number, number) for number in range(1, 6)]
    assert kv.get(key("a", "m", 1)).expires_at_ms and not kv.get("a/last").expires_at_ms
    kv.put("a/last", "0")
    with pytest.raises(ConditionFailedError, match="behind"):
        kv.append("a/m/", "again", counter="a/last")


def test_every_write_takes_a_time_of_expiry(kv):
    moment = datetime.now(timezone(timedelta(hours=2))).replace(microsecond=0) + timedelta(hours=1)
    kv.put("a/first", "", expires_at=moment)
    at = kv.get("a/first").expires_at_ms
    assert at == moment.timestamp() * 1000
    store(kv, {f"b/touched{n}": "" for n in range(3)})
    kv.touch("b/touched0", None, expires_at=at)
    kv.put("b/kept", "", expires_at=at, keep_ttl=True)
    kv.get_and_put("b/replaced", "", expires_at=at)
    kv.increment("b/n0", expires_at=at)
    kv.increment_within("b/n1", max=1, expires_at=at)
    kv.try_increment("b/n2", max=1, expires_at=moment)
    kv.append("b/m/", "", counter="b/n0", expires_at=at)
    kv.pipeline([Put("b/piped", "", expires_at=at), Increment("b/n3", expires_at=at)])
    kv.batch([Put("b/batched", "", expires_at=at), Touch("b/touched1", None, expires_at=at)])
    with kv.lock("a/lock") as lock:
        lock.put("b/guarded", "", expires_at=at)

    def write(tx):
        tx.put("b/committed", "", expires_at=moment)
        tx.touch("b/touched2", None, expires_at=at)
        tx.increment("b/n4", expires_at=at)
        tx.append("b/m/", "", counter="b/n0", expires_at=at)

    kv.transact(write)
    assert [item.expires_at_ms for item in kv.scan(prefix="b/")] == [at] * 16
    assert kv.put("a/first", "", expires_at=None) and kv.get("a/first").expires_at_ms is None
    assert kv.put("a/first", "", expires_at=datetime.fromtimestamp(0, UTC))
    assert kv.get("a/first") is None


def test_a_transaction_takes_the_conditions_of_a_batch(kv):
    version = kv.put("a/k", "1").version
    for write in [
        lambda tx: tx.put("a/k", "2", if_absent=True),
        lambda tx: tx.delete("a/k", if_value="other"),
        lambda tx: tx.increment("a/k", if_version=version + 1),
        lambda tx: tx.put("a/k", "2", if_present=True, keyspace="default"),
    ]:
        with pytest.raises(ConditionFailedError):
            kv.transact(write)
    kv.transact(lambda tx: tx.increment("a/k", if_version=version))
    assert int(kv.get("a/k")) == 2


@pytest.mark.parametrize(
    ("call", "kind", "advice"),
    [
        (lambda kv: kv.index("i").list(None, limit=1), TypeError, "value 1 .* is None"),
        (lambda kv: kv.index("i").list(gte=None, limit=1), TypeError, "gte is None"),
        (lambda kv: list(kv.index("i").scan("a", float("nan"))), ValueError, "value 2 .* finite"),
        (lambda kv: list(kv.index("i").scan(lt=Decimal("inf"))), ValueError, "finite"),
        (lambda kv: list(kv.index("i").scan(["a"])), TypeError, "one argument for each"),
        (lambda kv: list(kv.index("i").scan({})), TypeError, "not dict"),
        (lambda kv: list(kv.index("i").scan(date.min)), TypeError, "JSON has"),
        (lambda kv: list(kv.index("i").scan(gt=1, gte=1)), ValueError, "exclude each other"),
        (lambda kv: kv.index("i").list(limit=0), ValueError, "limit"),
        (lambda kv: kv.create_index("i", "$.a"), TypeError, "must be a list"),
        (lambda kv: kv.create_index("i", [None]), TypeError, "each of fields"),
        (lambda kv: kv.transact(lambda tx: tx.index("i")), ValueError, "snapshot"),
        (lambda kv: kv.append("a/", "v", counter=None), TypeError, "counter must be"),
        (lambda kv: kv.pipeline([Append("a/", "v", counter="a/n")]), TypeError, "needs a batch"),
        (
            lambda kv: kv.put("k", "v", expires_at=datetime.fromisoformat("2099-01-01")),
            ValueError,
            "time zone",
        ),
        (lambda kv: kv.put("k", "v", expires_at=4e9), TypeError, "milliseconds"),
        (lambda kv: kv.put("k", "v", expires_at=4 * 10**9), ValueError, "seconds"),
        (lambda kv: kv.put("k", "v", expires_at=0), ValueError, "zero"),
        (lambda kv: kv.put("k", "v", expires_at=True), TypeError, "not bool"),
        (lambda kv: kv.put("k", "v", expires_at=10**13, ttl=1), ValueError, "exclude each other"),
        (lambda kv: kv.increment("k", expires_at=10**13, keep_ttl=False), ValueError, "clear it"),
        (lambda _: key("a", True), TypeError, "not bool"),
        (lambda _: key("a", None), TypeError, "not None"),
    ],
)
def test_mistakes_say_what_to_do(coracle, call, kind, advice):
    with pytest.raises(kind, match=advice):
        call(coracle.client())
    assert coracle.counts().writes == 0


def test_keys_have_the_parts_that_all_languages_share():
    lines = CASES.read_text(encoding="utf-8").split("\n")
    for kind, joined, *cells in (line.split("|") for line in lines if line and line[0] != "#"):
        parts = tuple(cell[2:] if cell[0] == "t" else json.loads(cell[2:]) for cell in cells)
        if kind == "refused":
            with pytest.raises((TypeError, ValueError), match="a part of a key"):
                key(*parts)
            continue
        assert split_key(joined) == parts
        assert kind == "split" or key(*parts) == joined
    assert split_key(key("a", b"\xff/", 7)) == (b"a", b"\xff/", 7)
