"""Tests that no running request undoes a logout, with starsessions and with Django."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from coracle_kv import AsyncClient, Client, django_sessions
from coracle_kv.django import Cache
from coracle_kv.starsessions import SessionStore
from coracle_kv.testing import MemoryCluster
from django.conf import settings
from django.contrib.sessions.backends import base, cache
from starlette.responses import PlainTextResponse
from starlette.types import Message, Receive, Scope, Send
from starsessions import SessionAutoloadMiddleware, SessionMiddleware


class Site:
    """A site with starsessions. `/slow` only reads the session, and waits for `may_end`."""

    def __init__(self, kv: AsyncClient) -> None:
        self.began, self.may_end = asyncio.Event(), asyncio.Event()
        pages = SessionAutoloadMiddleware(self.page)
        self.app = SessionMiddleware(pages, SessionStore(kv), lifetime=3600)

    async def page(self, scope: Scope, receive: Receive, send: Send) -> None:
        match scope["path"].split("/")[1:]:
            case ["login", user]:
                scope["session"]["user"] = user
            case ["logout"]:
                scope["session"].clear()
            case ["slow"]:
                self.began.set()
                await self.may_end.wait()
        await PlainTextResponse(scope["session"].get("user", "nobody"))(scope, receive, send)

    async def get(self, path: str, cookie: bytes = b"") -> tuple[bytes, bytes]:
        """Returns the user, and the cookie that the response sets."""
        sent: list[Message] = []

        async def send(message: Message) -> None:
            sent.append(message)

        scope = {"type": "http", "path": path, "headers": [(b"cookie", cookie)]}
        await asyncio.ensure_future(self.app(scope, asyncio.Queue[Message]().get, send))
        return sent[1]["body"], dict(sent[0]["headers"]).get(b"set-cookie", b"").split(b";")[0]


def after_next_read(monkeypatch: pytest.MonkeyPatch, change: Any) -> None:
    """Calls `change` when the next `get` of any client has read its key."""
    get, async_get = Client.get, AsyncClient.get

    def then_change(entry: object) -> object:
        monkeypatch.undo()
        change()
        return entry

    async def awaiting(client: AsyncClient, key: str) -> object:
        return then_change(await async_get(client, key))

    monkeypatch.setattr(Client, "get", lambda client, key: then_change(get(client, key)))
    monkeypatch.setattr(AsyncClient, "get", awaiting)


def test_a_slow_request_does_not_undo_a_logout(coracle: MemoryCluster) -> None:
    async def browse() -> None:
        site = Site(coracle.async_client())
        _, old = await site.get("/login/ada")
        slow = asyncio.create_task(site.get("/slow", old))
        await site.began.wait()
        await site.get("/logout", old)
        site.may_end.set()
        _, late = await slow
        for cookie in (old, late):
            assert (await site.get("/me", cookie))[0] == b"nobody"
            _, new = await site.get("/login/bob", cookie)
            assert (await site.get("/me", new))[0] == b"bob"
        assert (await site.get("/me", old))[0] == b"nobody"

    asyncio.run(browse())


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_logout_within_a_write_holds(
    coracle: MemoryCluster, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    store, kv = SessionStore(coracle.async_client()), coracle.client()
    if is_stored:
        asyncio.run(store.write("id", b"ada", 60, 60))
    after_next_read(monkeypatch, lambda: kv.put("session/id", b""))
    assert asyncio.run(store.write("id", b"ada", 60, 60)) != "id"
    assert [item.value for item in kv.scan()] == [b""]


def test_a_logout_is_read_from_the_leader_and_leaves_nothing(coracle: MemoryCluster) -> None:
    kv = coracle.async_client(consistency="any")
    store = SessionStore(kv, logout_ttl=60)
    asyncio.run(store.remove("id"))
    assert asyncio.run(store.read("id", 60)) == b""
    assert asyncio.run(kv.stats()).nearest == 0
    coracle.advance(61)
    assert coracle.client().get("session/id") is None


@pytest.fixture
def sessions(coracle: MemoryCluster) -> Iterator[Cache]:
    """The cache of Django's sessions."""
    if not settings.configured:
        settings.configure()
    found = Cache(coracle, {})
    with pytest.MonkeyPatch.context() as patch:
        for module in (cache, django_sessions):
            patch.setattr(module, "caches", {"default": found})
        yield found


@pytest.mark.parametrize("is_async", [False, True])
def test_a_logout_within_djangos_save_holds(
    sessions: Cache, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    session = django_sessions.SessionStore()

    def save() -> None:
        return asyncio.run(session.asave()) if is_async else session.save()

    for user in ("ada", "bob"):
        session["user"] = user
        save()
        assert cache.SessionStore(session.session_key)["user"] == user
    # A save that first read the session would miss a logout right after that read.
    after_next_read(monkeypatch, lambda: pytest.fail("the save has read"))
    save()
    monkeypatch.undo()
    session.delete()
    with pytest.raises(base.UpdateError):
        save()
    assert sessions.get(session.cache_key) is None
