"""A cluster in memory behind the real clients, for the tests of a service."""

import weakref
from dataclasses import dataclass
from typing import Any, Self

from ._async_client import AsyncClient
from ._base import in_memory
from ._client import Client
from ._errors import ClosedError
from ._native import Cluster, Handle
from ._types import Duration

__all__ = ["Counts", "MemoryCluster"]


@dataclass(slots=True)
class Counts:
    """The requests that a `MemoryCluster` has received."""

    requests: int
    """All requests, retries included."""
    writes: int
    """The writes among them."""
    duplicates: int
    """Retried writes that were answered with their stored result."""
    lost_requests: int
    """Requests dropped by `lose_requests`."""
    lost_answers: int
    """Responses dropped by `lose_answers`."""


class MemoryCluster:
    """An empty cluster of nodes 1 to 3 that opens no port. It exists only in this process.

    Its controls take effect before they return. As a context manager, it closes its clients.
    """

    def __init__(self) -> None:
        self._cluster = Cluster()
        self._handles: weakref.WeakSet[Handle] = weakref.WeakSet()
        self._is_closed = False

    def client(self, **settings: Any) -> Client:
        """Returns a new client. It takes the settings of `Client`, and ignores those of TLS."""
        return in_memory(Client, self._open, settings)

    def async_client(self, **settings: Any) -> AsyncClient:
        """Returns a new client for asyncio; see `client`."""
        return in_memory(AsyncClient, self._open, settings)

    def create_keyspace(self, name: str, entity: str = "whole") -> None:
        """Creates a keyspace. `entity` is a rule such as `"delimiter:/"` or `"prefix:8"`."""
        self._cluster.create_keyspace(name, entity)

    def lose_answers(self, writes: int) -> None:
        """Applies the next writes, retries included, but drops their responses."""
        self._cluster.lose_answers(writes)

    def lose_requests(self, requests: int) -> None:
        """Drops the next requests, retries included."""
        self._cluster.lose_requests(requests)

    def delay(self, by: Duration) -> None:
        """Delays every later request. Zero ends the delay."""
        self._cluster.delay(by)

    def advance(self, by: Duration) -> None:
        """Advances the clock by which keys expire."""
        self._cluster.advance(by)

    def stop(self, node: int) -> None:
        """Stops a node. The shards that it leads are unavailable until `restart` or `fail_over`."""
        self._cluster.stop(node)

    def restart(self, node: int) -> None:
        """Restarts a node, fully caught up."""
        self._cluster.restart(node)

    def fail_over(self, node: int) -> None:
        """Stops a node and elects new leaders for its shards."""
        self._cluster.fail_over(node)

    def nodes(self) -> list[int]:
        """Returns the ids of the nodes."""
        return self._cluster.nodes()

    def connections(self) -> int:
        """Returns the number of open client connections."""
        return self._cluster.connections()

    def counts(self) -> Counts:
        """Returns the numbers of requests so far."""
        return Counts(*self._cluster.counts())

    def close(self) -> None:
        """Closes all clients of this cluster."""
        self._is_closed = True
        for handle in list(self._handles):
            handle.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __deepcopy__(self, memo: object) -> Self:
        # Frameworks copy their settings, which may name the cluster.
        return self

    def _open(self, settings: dict[str, Any]) -> Handle:
        if self._is_closed:
            raise ClosedError("the MemoryCluster has been closed: create another")
        handle = self._cluster.client(settings)
        self._handles.add(handle)
        return handle
