"""Tests the store for starsessions. `client/frameworks` runs it under FastAPI."""

import asyncio

import pytest
from coracle_kv.starsessions import SessionStore
from coracle_kv.testing import MemoryCluster


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def test_a_session_is_written_read_and_removed(cluster):
    store = SessionStore(cluster.async_client(), prefix="s:")
    assert asyncio.run(store.write("id", b"data", 60, 60)) == "id"
    assert asyncio.run(store.read("id", 60)) == cluster.client().get("s:id").value == b"data"
    asyncio.run(store.remove("id"))
    assert asyncio.run(store.read("id", 60)) == b""


@pytest.mark.parametrize(
    ("lifetime", "ttl", "kept"), [(600, 60, 60), (0, 0, 300), (600, 0, 0), (600, -5, 0)]
)
def test_a_session_expires(cluster, lifetime, ttl, kept):
    store = SessionStore(cluster.async_client(), gc_ttl=300)
    asyncio.run(store.write("id", b"data", lifetime, ttl))
    if kept:
        cluster.advance(kept - 10)
        assert asyncio.run(store.read("id", lifetime)) == b"data"
    cluster.advance(20)
    assert asyncio.run(store.read("id", lifetime)) == b""


def test_a_cookie_longer_than_a_key_starts_a_new_session(cluster):
    store, cookie = SessionStore(cluster.async_client()), "x" * 5000
    assert asyncio.run(store.read(cookie, 60)) == b""
    asyncio.run(store.remove(cookie))
    session_id = asyncio.run(store.write(cookie, b"data", 60, 60))
    assert asyncio.run(store.read(session_id, 60)) == b"data"


def test_a_blocking_client_is_refused(cluster):
    with pytest.raises(TypeError, match="AsyncClient"):
        SessionStore(cluster.client())
