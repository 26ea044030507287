"""Implements a Django cache backend, which also serves Django's cached sessions."""

import contextlib
import pickle
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, TypeAlias
from urllib.parse import quote

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from ._async_client import AsyncClient
from ._client import Client
from ._errors import InvalidArgumentError
from ._native import Entry
from ._operations import Delete, Increment, Operation, Put, Touch
from ._results import BatchResult
from .testing import MemoryCluster

__all__ = ["Cache"]

# Integers in this range are stored as counters, which the cluster can add to. Others are pickled.
_COUNTERS = range(-(2**63), 2**63)

# Fixed, so that processes with different versions of Python can share a cache.
_PICKLE_PROTOCOL = 5

# Django reads these for backends that evict. Coracle does not.
_IGNORED_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")

_Clients: TypeAlias = tuple[Client, AsyncClient]

# Django creates a backend for each thread and task. All with the same settings share these.
_shared: dict[str, _Clients] = {}


class Cache(BaseCache):
    """A Django cache backend: `{"BACKEND": "coracle_kv.django.Cache", "LOCATION": "n1:7400"}`.

    `LOCATION` holds the seeds as text or a list, or in tests a `MemoryCluster`. `OPTIONS` takes
    the keywords of `Client`, such as `keyspace` and `credentials`.

    `add`, `replace`, `incr`, `decr`, `touch` and `delete` are atomic. Nothing is evicted early.
    Keys are stored under `django/<KEY_PREFIX>/`, and `clear` deletes only those. Values other than
    integers are pickled, so any program that may write these keys can run code in yours.
    """

    def __init__(self, server: str | Sequence[str] | MemoryCluster, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._client, self._async_client = _clients(server, params.get("OPTIONS", {}))
        # A KEY_FUNCTION need not begin with KEY_PREFIX. Quoting keeps "a" apart from "a/b".
        self._prefix = f"django/{quote(str(self.key_prefix), safe='')}/"

    def get_backend_timeout(self, timeout: float | None = DEFAULT_TIMEOUT) -> float | None:
        """Returns the seconds to keep a key: `None` for ever, 0 not at all."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, float(timeout))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entry = self._client.get(self._key(key, version))
        return default if entry is None else _decode(entry)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entry = await self._async_client.get(self._key(key, version))
        return default if entry is None else _decode(entry)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._client.get(self._key(key, version)) is not None

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await self._async_client.get(self._key(key, version)) is not None

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        return _found(keys, self._client.multi_get(self._keys(keys, version)))

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        return _found(keys, await self._async_client.multi_get(self._keys(keys, version)))

    def set(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        self._client.pipeline(self._writes({key: value}, timeout, version))

    async def aset(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        await self._async_client.pipeline(self._writes({key: value}, timeout, version))

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        self._client.pipeline(self._writes(data, timeout, version))
        return []

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        await self._async_client.pipeline(self._writes(data, timeout, version))
        return []

    def add(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return self._client.get(key) is None
        return self._client.put(key, _encode(value), ttl=ttl, if_absent=True).applied

    async def aadd(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return await self._async_client.get(key) is None
        return (await self._async_client.put(key, _encode(value), ttl=ttl, if_absent=True)).applied

    def replace(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        """Sets a key only if it exists, and returns whether it did."""
        return self._client.batch([self._replace(key, value, timeout, version)]).applied

    async def areplace(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        replace = self._replace(key, value, timeout, version)
        return (await self._async_client.batch([replace])).applied

    def touch(
        self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return self._client.batch([self._touch(key, timeout, version)]).applied

    async def atouch(
        self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return (await self._async_client.batch([self._touch(key, timeout, version)])).applied

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Adds to an integer and keeps its timeout. Raises `ValueError` if the key is absent."""
        increment = Increment(self._key(key, version), delta, if_present=True)
        with _adding(key, delta):
            result = self._client.batch([increment])
        return _counter(key, result)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        increment = Increment(self._key(key, version), delta, if_present=True)
        with _adding(key, delta):
            result = await self._async_client.batch([increment])
        return _counter(key, result)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._client.delete(self._key(key, version), if_present=True).applied

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return (await self._async_client.delete(self._key(key, version), if_present=True)).applied

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        _refuse_text(keys)
        self._client.pipeline(map(Delete, self._keys(keys, version)))

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        _refuse_text(keys)
        await self._async_client.pipeline(map(Delete, self._keys(keys, version)))

    def clear(self) -> None:
        """Deletes the keys of this cache's `KEY_PREFIX`, in all versions."""
        self._client.delete_range(prefix=self._prefix)

    async def aclear(self) -> None:
        await self._async_client.delete_range(prefix=self._prefix)

    def _key(self, key: Any, version: int | None) -> str:
        return self._prefix + self.make_and_validate_key(key, version=version)

    def _keys(self, keys: Iterable[Any], version: int | None) -> list[str]:
        return [self._key(key, version) for key in keys]

    def _writes(
        self, data: Mapping[Any, Any], timeout: float | None, version: int | None
    ) -> list[Put | Delete]:
        keys, ttl = self._keys(data, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return [Delete(key) for key in keys]
        return [Put(key, _encode(value), ttl=ttl) for key, value in zip(keys, data.values())]

    def _replace(
        self, key: Any, value: Any, timeout: float | None, version: int | None
    ) -> Operation:
        key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return Delete(key, if_present=True)
        return Put(key, _encode(value), ttl=ttl, if_present=True)

    def _touch(self, key: Any, timeout: float | None, version: int | None) -> Operation:
        key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        return Delete(key, if_present=True) if ttl == 0 else Touch(key, ttl)


def _clients(location: str | Sequence[str] | MemoryCluster, options: dict[str, Any]) -> _Clients:
    settings = {name: value for name, value in options.items() if name not in _IGNORED_OPTIONS}
    if isinstance(location, MemoryCluster):
        # The other options concern the connection to a real cluster.
        keyspace = settings.get("keyspace", "default")
        return location.client().keyspace(keyspace), location.async_client().keyspace(keyspace)
    if not location:
        raise ImproperlyConfigured('the cache has no LOCATION: set it like "n1:7400,n2:7400"')
    # Django's own backends also take semicolons.
    seeds = location.replace(";", ",") if isinstance(location, str) else ",".join(location)
    name = repr((seeds, sorted(settings.items())))
    if name in _shared:
        return _shared[name]
    try:
        clients = Client(seeds, **settings), AsyncClient(seeds, **settings)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"the cache's LOCATION or OPTIONS are wrong: {error}") from error
    # No lock, which a fork could leave held. Clients that lose the race have not yet connected.
    return _shared.setdefault(name, clients)


def _encode(value: object) -> bytes:
    # A subclass, such as bool, must keep its type.
    if type(value) is int and value in _COUNTERS:
        return b"%d" % value
    return pickle.dumps(value, _PICKLE_PROTOCOL)


def _decode(entry: Entry) -> Any:
    value = entry.value
    return pickle.loads(value) if value.startswith(pickle.PROTO) else int(value)


def _found(keys: list[Any], entries: list[Entry | None]) -> dict[Any, Any]:
    return {key: _decode(entry) for key, entry in zip(keys, entries) if entry is not None}


def _refuse_text(keys: object) -> None:
    if isinstance(keys, str):
        raise TypeError(
            "delete_many would take each character as a key: pass a list, or use delete"
        )


@contextlib.contextmanager
def _adding(key: object, delta: int) -> Generator[None, None, None]:
    """Replaces the refusal of a sum, since callers take a `ValueError` for an absent key."""
    try:
        yield
    except InvalidArgumentError as error:
        # The cluster tells these two apart only in words.
        if "decimal number" in str(error):
            raise TypeError(f"cannot add to {key!r}: its value is not a 64-bit integer") from error
        if "overflows" in str(error) or delta not in _COUNTERS:
            raise OverflowError(
                f"cannot add {delta} to {key!r}: the sum exceeds 64 bits"
            ) from error
        raise


def _counter(key: object, result: BatchResult) -> int:
    if not result:
        raise ValueError(f"Key '{key}' not found")
    return result.results[0].counter
