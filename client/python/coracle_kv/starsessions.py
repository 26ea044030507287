"""Implements a store for `starsessions`, the session middleware of Starlette and FastAPI."""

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


class SessionStore(base.SessionStore):
    """Keeps sessions in Coracle: `SessionMiddleware(app, store=SessionStore(kv), lifetime=3600)`.

    Args:
        client: The client, in the keyspace that holds the sessions.
        prefix: Put before the session id to form the key.
        gc_ttl: How long after its last write to keep a session that has no `lifetime`.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        prefix: str = "session/",
        gc_ttl: Duration = timedelta(days=30),
    ) -> None:
        if isinstance(client, Client):
            raise TypeError("SessionStore got a blocking Client: pass an AsyncClient")
        self._client = client
        self._prefix = prefix
        self._gc_ttl = gc_ttl

    async def read(self, session_id: str, lifetime: int) -> bytes:
        """Returns a session's data, which is empty if the session is absent or has expired."""
        if len(session_id) > _ID_CHARACTERS_MAX:
            return b""
        entry = await self._client.get(self._prefix + session_id)
        return b"" if entry is None else entry.value

    async def write(self, session_id: str, data: bytes, lifetime: int, ttl: int) -> str:
        """Keeps a session for `ttl` seconds, and returns its id."""
        if len(session_id) > _ID_CHARACTERS_MAX:
            session_id = generate_session_id()
        # In a session's last second, `ttl` is 0 or less.
        keep = self._gc_ttl if lifetime == 0 else max(ttl, 1)
        await self._client.put(self._prefix + session_id, data, ttl=keep)
        return session_id

    async def remove(self, session_id: str) -> None:
        """Deletes a session, if it exists."""
        if len(session_id) <= _ID_CHARACTERS_MAX:
            await self._client.delete(self._prefix + session_id)
