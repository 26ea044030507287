"""Provides the fixture `coracle`. pytest loads this module when the package is installed."""

from collections.abc import Iterator

import pytest

from .testing import MemoryCluster


@pytest.fixture
def coracle() -> Iterator[MemoryCluster]:
    """An empty Coracle cluster in memory, for one test.

    `coracle.client()` and `coracle.async_client()` return clients. Other methods inject faults and
    advance the cluster's time.
    """
    with MemoryCluster() as cluster:
        yield cluster
