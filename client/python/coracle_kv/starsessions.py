"""Implements a store for `starsessions`, the session middleware of Starlette and FastAPI."""

from contextvars import ContextVar
from datetime import timedelta

from starsessions.session import generate_session_id
from starsessions.stores import base

from ._async_client import AsyncClient
from ._client import Client
from ._types import Duration

__all__ = ["SessionStore"]

# Longest session id that is looked up. Ids come from cookies, and those that starsessions creates
# have 32 characters. Beyond: the session counts as absent, and gets a new id when it is written.
_ID_CHARACTERS_MAX = 256

# The value that a logout leaves. It reads as an empty session, and no serializer produces it.
_TOMBSTONE = b""

# The key under which the current request found a tombstone. Such a request began after the logout,
# so what it writes is a new session. starsessions tells a store nothing else about the request.
_found_ended: ContextVar[str | None] = ContextVar("coracle_kv_found_ended", default=None)


class SessionStore(base.SessionStore):
    """Keeps sessions in Coracle: `SessionMiddleware(app, store=SessionStore(kv), lifetime=3600)`.

    A logout is final: a request that began before it cannot store the session again.

    Args:
        client: The client, in the keyspace that holds the sessions.
        prefix: Put before the session id to form the key.
        gc_ttl: How long after its last write to keep a session that has no `lifetime`.
        logout_ttl: How long to remember a logout. It must exceed the longest request.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        prefix: str = "session/",
        gc_ttl: Duration = timedelta(days=30),
        logout_ttl: Duration = timedelta(hours=1),
    ) -> None:
        if isinstance(client, Client):
            raise TypeError("SessionStore got a blocking Client: pass an AsyncClient")
        # A stale read could return a session after its logout.
        self._client = client.with_consistency("linearizable")
        self._prefix = prefix
        self._gc_ttl = gc_ttl
        self._logout_ttl = logout_ttl

    async def read(self, session_id: str, lifetime: int) -> bytes:
        """Returns a session's data, which is empty if the session is absent or has expired."""
        if len(session_id) > _ID_CHARACTERS_MAX:
            return b""
        key = self._prefix + session_id
        entry = await self._client.get(key)
        _found_ended.set(key if entry and entry.value == _TOMBSTONE else None)
        return b"" if entry is None else entry.value

    async def write(self, session_id: str, data: bytes, lifetime: int, ttl: int) -> str:
        """Keeps a session for `ttl` seconds, and returns its id, which is new after a logout."""
        if len(session_id) > _ID_CHARACTERS_MAX or _found_ended.get() == self._prefix + session_id:
            session_id = generate_session_id()
        # In a session's last second, `ttl` is 0 or less.
        keep = self._gc_ttl if lifetime == 0 else max(ttl, 1)
        key, has_lost = self._prefix + session_id, False
        while True:
            entry = await self._client.get(key)
            if entry is None:
                written = await self._client.put(key, data, ttl=keep, if_absent=True)
            elif entry.value == _TOMBSTONE:
                # The response sets a cookie. An unused id lets the user log in again.
                return generate_session_id()
            elif has_lost:
                # Of two concurrent writes, either may count as the later one.
                return session_id
            else:
                written = await self._client.put(key, data, ttl=keep, if_version=entry.version)
            if written:
                return session_id
            has_lost = True

    async def remove(self, session_id: str) -> None:
        """Ends a session, also for the requests that are still running."""
        if len(session_id) <= _ID_CHARACTERS_MAX:
            await self._client.put(self._prefix + session_id, _TOMBSTONE, ttl=self._logout_ttl)
