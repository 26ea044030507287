"""Tests what Django's own cache tests leave out. `client/frameworks` runs those."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from coracle_kv.django import Cache
from coracle_kv.testing import MemoryCluster
from django.core.exceptions import ImproperlyConfigured


class Awaiting:
    """Calls a cache's async methods under the names of the blocking ones."""

    def __init__(self, cache):
        self.cache = cache

    def __getattr__(self, name):
        method = getattr(self.cache, f"a{name}")
        return lambda *args, **keywords: asyncio.run(method(*args, **keywords))


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture(params=["blocking", "async"])
def cache(request, cluster):
    cache = Cache(cluster, {"TIMEOUT": 100})
    return cache if request.param == "blocking" else Awaiting(cache)


def concurrently(function, times):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(lambda _: function(), range(times)))


def test_values_keep_their_types(cache):
    values = [0, -7, 2**63 - 1, 2**63, True, 1.5, "12", b"12", "", None, {"a": [1]}]
    data = {f"k{at}": value for at, value in enumerate(values)}
    assert cache.set_many(data) == []
    assert repr(cache.get_many(iter([*data, "absent"]))) == repr(data)
    cache.delete_many(iter(data))
    assert cache.get_many(data) == cache.get_many([]) == {}
    assert cache.get("k0", "default") == "default"


def test_timeouts(cluster, cache):
    keys = {"short": 10, "for-ever": None, "zero": 0, "negative": -1}
    cache.set_many(dict.fromkeys(keys, "old"))
    cache.set("default", 1)
    for key, timeout in keys.items():
        cache.set(key, 1, timeout)
    assert cache.add("added", 1, 10) and cache.add("never", 1, 0) and not cache.add("short", 2, 0)
    every = [*keys, "default", "added", "never"]
    assert cache.get_many(every) == {"short": 1, "for-ever": 1, "default": 1, "added": 1}
    cluster.advance(20)
    assert set(cache.get_many(every)) == {"for-ever", "default"}
    cluster.advance(100)
    assert set(cache.get_many(every)) == {"for-ever"}


def test_touch_replaces_the_timeout_and_incr_keeps_it(cluster, cache):
    keys = ["longer", "for-ever", "zero", "counter"]
    cache.set_many(dict.fromkeys(keys, 1), 10)
    assert cache.touch("longer", 50) and cache.touch("for-ever", None) and cache.touch("zero", 0)
    assert not cache.has_key("zero") and not cache.touch("zero")
    assert (cache.incr("counter", 5), cache.decr("counter")) == (6, 5)
    cluster.advance(20)
    assert cache.get_many(keys) == {"longer": 1, "for-ever": 1}
    cluster.advance(1000)
    assert cache.get_many(keys) == {"for-ever": 1}


def test_incr_raises_value_error_only_for_an_absent_key(cache):
    data = {"text": "1", "largest": 2**63 - 1}
    cache.set_many(data)
    for key, error in [("absent", ValueError), ("text", TypeError), ("largest", OverflowError)]:
        with pytest.raises(error, match=key):
            cache.incr(key)
    assert cache.get_many([*data, "absent"]) == data


def test_concurrent_calls_are_atomic(cluster, cache):
    assert concurrently(lambda: cache.add("n", 0), 8).count(True) == 1
    cluster.lose_answers(2)
    results = concurrently(lambda: (cache.incr("n"), cache.touch("n")), 40)
    assert sorted(results) == [(count, True) for count in range(1, 41)]
    assert concurrently(lambda: cache.delete("n"), 8).count(True) == 1


def test_an_update_is_one_request_and_creates_no_key(cluster):
    cache = Cache(cluster, {})
    cache.set("n", 5)
    before = cache._client.stats().calls
    updates = [cache.incr("n"), cache.replace("n", 1), cache.touch("n"), cache.delete("n")]
    assert (updates, cache._client.stats().calls - before) == ([6, True, True, True], 4)
    assert not any([cache.replace("n", 1), cache.touch("n"), cache.delete("n"), cache.has_key("n")])


def test_clear_deletes_only_its_own_keys(cluster, cache):
    others = [Cache(cluster, {"KEY_PREFIX": prefix}) for prefix in ("/", "a", "a/b")]
    custom = Cache(cluster, {"KEY_PREFIX": "a", "KEY_FUNCTION": lambda key, *_: key})
    cluster.client().put("k", "not cached")
    for each in (cache, custom, *others):
        each.set("k", 1)
    cache.set("k", 1, version=2)
    cache.clear()
    custom.clear()
    assert [cache.get("k"), cache.get("k", version=2), custom.get("k")] == [None] * 3
    assert [other.get("k") for other in others] == [1, None, 1]
    assert cluster.client().get("k").text == "not cached"


def test_options_select_the_keyspace(cluster):
    cluster.create_keyspace("cache")
    cache = Cache(cluster, {"OPTIONS": {"keyspace": "cache", "MAX_ENTRIES": 1}})
    cache.set("a", 1)
    asyncio.run(cache.aset("b", 2))
    cache.close()
    assert cache.get_many("ab") == {"a": 1, "b": 2}
    assert [item.text for item in cluster.client().keyspace("cache").scan()] == ["1", "2"]
    assert list(cluster.client().scan()) == []


def test_backends_with_the_same_settings_share_their_clients():
    # These make no call, so they never connect.
    def client(location, **options):
        return Cache(location, {"OPTIONS": options})._client

    first = client("a.invalid:1,b.invalid:1")
    assert all(concurrently(lambda: client(["a.invalid:1", "b.invalid:1"]) is first, 8))
    assert client("a.invalid:1;b.invalid:1") is first
    assert client("a.invalid:1,b.invalid:1", keyspace="other") is not first


def test_wrong_settings_are_named():
    with pytest.raises(ImproperlyConfigured, match="no LOCATION"):
        Cache("", {})
    with pytest.raises(ImproperlyConfigured, match="OPTIONS.*pool_size"):
        Cache("a.invalid:1", {"OPTIONS": {"pool_size": 5}})


def test_delete_many_refuses_a_single_key(cache):
    with pytest.raises(TypeError, match="each character"):
        cache.delete_many("user")
