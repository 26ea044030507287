"""Implements a Django session engine: `SESSION_ENGINE = "coracle_kv.django_sessions"`."""

from django.conf import settings
from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from .django import Cache

__all__ = ["SessionStore"]


class SessionStore(cache.SessionStore):
    """Keeps sessions as Django's `cache` engine does, under the same keys, but saves atomically.

    That engine reads whether a session exists and then sets it, which undoes a logout in between.
    """

    def save(self, must_create: bool = False) -> None:
        """Stores the session. Raises `UpdateError` if it has been deleted or has expired."""
        if must_create or self.session_key is None:
            super().save(must_create)
        elif not _cache().replace(self.cache_key, dict(self.items()), self.get_expiry_age()):
            raise UpdateError

    async def asave(self, must_create: bool = False) -> None:
        if must_create or self.session_key is None:
            await super().asave(must_create)
            return
        key, data = await self.acache_key(), dict(await self.aitems())
        if not await _cache().areplace(key, data, await self.aget_expiry_age()):
            raise UpdateError


def _cache() -> Cache:
    found = caches[settings.SESSION_CACHE_ALIAS]
    if not isinstance(found, Cache):
        raise ImproperlyConfigured(
            f"the cache {settings.SESSION_CACHE_ALIAS!r} is not Coracle's: set SESSION_CACHE_ALIAS "
            'to a cache with the BACKEND "coracle_kv.django.Cache"'
        )
    return found
