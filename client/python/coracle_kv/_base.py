"""Holds what both clients share: settings, keyspaces, pickling, and the parts of batches."""

import os
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self, TypeVar

from ._errors import InvalidArgumentError
from ._native import Call, Calls, Entry, Handle
from ._operations import (
    Append,
    Check,
    Delete,
    Increment,
    Operation,
    Push,
    Put,
    Touch,
    condition_of,
    expiry,
)
from ._results import BatchResult, OperationResult
from ._types import Consistency, Data, Duration

# The attributes that a pickle leaves out.
_CONNECTION_PARTS = ("_calls", "_handle", "_is_borrowed")

_JSON = "store JSON with put, and change it with if_version=entry.version"
# What to write instead of a method of redis-py.
_INSTEAD = {
    "set": "use put(key, value, ttl=seconds)",
    "setex": "use put(key, value, ttl=seconds)",
    "psetex": "use put(key, value, ttl=seconds)",
    "setnx": "use put(key, value, if_absent=True)",
    "mset": "use pipeline([Put(key, value), ...]), or batch to write atomically",
    "mget": "use multi_get(keys)",
    "incr": "use increment(key)",
    "incrby": "use increment(key, by)",
    "decr": "use increment(key, -1)",
    "decrby": "use increment(key, -by)",
    "exists": "use get(key) is not None",
    "unlink": "use delete(key)",
    "getdel": "use get_and_delete(key)",
    "getset": "use get_and_put(key, value)",
    "expire": "use touch(key, seconds)",
    "expireat": "use touch(key, None, expires_at=moment)",
    "xadd": "use append(prefix, value, counter=key)",
    "persist": "use touch(key, None)",
    "ttl": "get the entry, and read entry.expires_at_ms",
    "keys": "use scan(prefix=..., keys_only=True)",
    "scan_iter": "use scan(prefix=...)",
    "flushdb": "use delete_range(all=True)",
    "transaction": "use transact(function)",
    "ping": "use connect()",
    "aclose": "use close()",
    **dict.fromkeys(["hset", "hget", "hgetall"], f"Coracle has no hashes; {_JSON}"),
    **dict.fromkeys(
        ["lpush", "rpush", "lrange"], f"Coracle has no lists; use queue(name), or {_JSON}"
    ),
    **dict.fromkeys(["sadd", "zadd"], "Coracle has no sets; use one key per member, and scan"),
    **dict.fromkeys(
        ["publish", "pubsub"], "put keys, and use watch(prefix=...) or subscribe(name)"
    ),
    "eval": "Coracle runs no scripts; use transact(function)",
}


class BaseClient:
    """The part of `Client` and `AsyncClient` that makes no calls."""

    _calls: Calls
    _handle: Handle
    # `None` for a cluster in memory.
    _settings: dict[str, Any] | None
    # The keyspace, and the default consistency, max_staleness and any_replica of reads.
    _view: tuple[str, Consistency | None, Duration | None, bool]
    # Whether the connections belong to another client, so that `with` must leave them open.
    _is_borrowed = False
    # Whether it comes from `keyspace`, so that even `default` counts as named.
    _is_named = False

    def __init__(
        self,
        seeds: str | Iterable[str],
        *,
        keyspace: str = "default",
        name: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        credentials_pem: str | bytes | None = None,
        node_name: str | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        attempt_timeout: Duration | None = None,
        connect_timeout: Duration | None = None,
        idle_timeout: Duration | None = None,
        max_in_flight_per_node: int | None = None,
        when_full: Literal["wait", "refuse"] = "wait",
        zone: str | None = None,
        region: str | None = None,
        hedge_reads: bool = True,
        address_map: Mapping[str, str] | None = None,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        any_replica: bool = False,
    ) -> None:
        """Creates a client. It connects at its first call, so it can be a global.

        Args:
            seeds: Some nodes, as `"n1:7400,n2:7400"` or a list. The client discovers the others.
            keyspace: The keyspace of its calls.
            name: The application's name, which servers display.
            credentials: Turns on TLS: a PEM file with the CA and perhaps a certificate and key, or
                a directory with `ca.crt`, `tls.crt` and `tls.key`. It is read again every 10 s.
            credentials_pem: Instead of `credentials`: the content of such a file.
            node_name: The DNS name in the nodes' certificates, if `tls.node_name` is set.
            token: A token or JWT. It needs credentials with at least the CA.
            token_file: Instead of `token`: a file that holds it. It is read again every 10 s.
            timeout: Deadline of a call, retries included; 5 s by default, more across regions.
            attempt_timeout: Wait for one node before trying another; 1 s by default.
            connect_timeout: Wait for a connection; 250 ms by default, 1 s with TLS.
            idle_timeout: Time without a call after which the connections are closed until the
                next call; five minutes by default.
            max_in_flight_per_node: Upper bound of the concurrency limit: 1 to 1,024, the default.
            when_full: Whether calls beyond that limit wait, or raise `OverloadedError`.
            zone: This client's zone. Reads that any replica may serve prefer it.
            region: This client's region, which they prefer next; `CORACLE_REGION` by default.
            hedge_reads: Whether such a read also asks a second replica if the first is slow.
            address_map: Addresses to dial instead of advertised ones, behind NAT or a tunnel.
            consistency: The default of `get` and `multi_get`.
            max_staleness: The default of `get` and `multi_get`.
            any_replica: The default of `get` and `multi_get`.
        """
        settings = {
            "seeds": _seeds(seeds),
            "name": name,
            "credentials": _path(credentials, "credentials", "credentials_pem"),
            "credentials_pem": credentials_pem,
            "node_name": node_name,
            "token": token,
            "token_file": _path(token_file, "token_file", "token"),
            "timeout": timeout,
            "attempt_timeout": attempt_timeout,
            "connect_timeout": connect_timeout,
            "idle_timeout": idle_timeout,
            "max_in_flight_per_node": max_in_flight_per_node,
            "when_full": when_full,
            "zone": zone,
            "region": region,
            "hedge_reads": hedge_reads,
            "address_map": list(dict(address_map or {}).items()),
        }
        # The message omits the URL, which may hold a password.
        if str(settings["seeds"]).startswith(("redis://", "rediss://")):
            raise InvalidArgumentError('seeds is a Redis URL: pass Coracle nodes as "host:port"')
        view = (keyspace, consistency, max_staleness, any_replica)
        self._attach(Handle(settings), settings, view)

    def keyspace(self, name: str) -> Self:
        """Returns a client for another keyspace, with the same connections and session."""
        return self._with_view((name, *self._view[1:]), is_named=True)

    def with_consistency(
        self,
        consistency: Consistency | None = None,
        *,
        max_staleness: Duration | None = None,
        any_replica: bool = False,
    ) -> Self:
        """Returns a client with the same connections and other defaults for reads; see `get`."""
        return self._with_view((self._view[0], consistency, max_staleness, any_replica))

    def _attach(self, handle: Handle, settings: dict[str, Any] | None, view: Any) -> None:
        calls = Calls(handle, *view)
        self._calls = calls.in_keyspace(view[0]) if self._is_named else calls
        self._handle, self._settings, self._view = handle, settings, view

    def _with_view(self, view: Any, is_named: bool = False) -> Self:
        client = object.__new__(type(self))
        vars(client).update(vars(self))
        client._is_named |= is_named
        client._attach(self._handle, self._settings, view)
        client._is_borrowed = True
        return client

    def __repr__(self) -> str:
        seeds = repr(self._settings["seeds"]) if self._settings else "<in memory>"
        return f"{type(self).__name__}({seeds}, keyspace={self._view[0]!r})"

    def __copy__(self) -> Self:
        return self._with_view(self._view)

    def __deepcopy__(self, memo: object) -> Self:
        return self._with_view(self._view)

    def __getstate__(self) -> dict[str, Any]:
        if self._settings is None:
            raise TypeError("cannot pickle a client of a MemoryCluster: it exists in one process")
        return {name: part for name, part in vars(self).items() if name not in _CONNECTION_PARTS}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._attach(Handle(state["_settings"]), state["_settings"], state["_view"])

    # Hidden from type checkers, which would otherwise accept every name.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            advice = f": {_INSTEAD[name]}" if name in _INSTEAD else ""
            raise AttributeError(f"{type(self).__name__} has no attribute {name!r}{advice}")


C = TypeVar("C", bound=BaseClient)


def in_memory(
    kind: type[C], open_handle: Callable[[dict[str, Any]], Handle], given: dict[str, Any]
) -> C:
    """Creates a client of a cluster in memory. The constructor checks and completes settings."""
    unused = ("credentials", "credentials_pem", "node_name", "token", "token_file")
    used = {name: setting for name, setting in given.items() if name not in unused}
    client = kind("memory.invalid:7400", **used)
    state = client.__getstate__()
    handle = open_handle(state["_settings"])
    client._attach(handle, None, state["_view"])  # pyright: ignore[reportPrivateUsage]
    return client


def _seeds(seeds: object) -> str:
    if isinstance(seeds, str):
        return seeds
    if isinstance(seeds, Iterable) and not isinstance(seeds, bytes):
        return ",".join(seeds)  # pyright: ignore[reportUnknownArgumentType]
    raise TypeError(f'seeds must be like "n1:7400,n2:7400" or a list, not {type(seeds).__name__}')


def _path(path: str | os.PathLike[str] | None, name: str, other: str) -> str | None:
    """Returns an absolute path, which stays valid when a daemon changes its directory."""
    if path is None:
        return None
    text = os.fsdecode(path)
    # The error about a missing file would show the secret.
    if "-----BEGIN" in text or (text.startswith(("coracle_", "eyJ")) and not os.path.exists(text)):
        raise InvalidArgumentError(f"{name} names no file: pass the secret itself as {other}")
    return text if os.path.isabs(text) else os.path.join(os.getcwd(), text)


def key_list(keys: Iterable[Data]) -> list[Data]:
    """Collects the keys of a `multi_get`."""
    if isinstance(keys, (str, bytes, bytearray, memoryview)):
        raise TypeError("keys must be a list of keys: use get for a single key")
    return list(keys)


def cached_call(
    calls: Calls, key: Data, cached: Duration, others: tuple[object, ...], timeout: object
) -> Call[Entry | None]:
    """Prepares a cached read. `others` are the options of `get` that exclude it."""
    if any(option is not None for option in others):
        raise InvalidArgumentError("a cached read takes no other option than timeout: omit them")
    return calls.named("cachedGet", [("key", key), ("cached", cached)], timeout)


def batch_call(calls: Calls, operations: Iterable[Operation], timeout: object) -> Call[Any]:
    """Prepares a batch."""
    return calls.batch([batch_part(operation) for operation in operations], timeout)


def batch_part(operation: object, keyspace: str | None = None) -> tuple[Any, ...]:
    """Returns an operation as the native module takes it, in `keyspace` unless it names one."""
    change: tuple[Any, ...]
    match operation:
        case Put():
            lifetime = _lifetime(operation)
            change = ("put", operation.key, operation.value, *lifetime, operation.keep_ttl)
        case Touch():
            change = ("touch", operation.key, None, *_lifetime(operation), False)
        case Increment():
            amounts = (operation.by, operation.min, operation.max)
            lifetime = _lifetime(operation)
            change = ("increment", operation.key, amounts, *lifetime, operation.keep_ttl)
        case Append():
            appended = (operation.value, operation.counter)
            change = ("append", operation.prefix, appended, *_lifetime(operation), False)
        case Delete():
            change = ("delete", operation.key, None, None, None, False)
        case Check():
            change = ("check", operation.key, None, None, None, False)
        case Push():
            push = ("push", operation.queue, operation.body, operation.delay, None, False)
            return (*push, None, keyspace)
        case _:
            found = type(operation).__name__
            raise TypeError(
                f"a batch takes Put, Delete, Increment, Append, Check, Touch and Push, not {found}"
            )
    own = operation.keyspace
    return (*change, condition_of(operation), keyspace if own is None else own)


def _lifetime(operation: Put | Touch | Increment | Append) -> tuple[Duration | None, int | None]:
    return operation.ttl, expiry(operation.expires_at)


def batch_result(version: int | None, mark: str | None, parts: list[Any]) -> BatchResult:
    """Builds the result of a batch from the native answer."""
    results = [OperationResult(*part) for part in parts]
    current = next((result.current for result in results if result.condition_failed), None)
    return BatchResult(version is not None, version, mark, current, results)
