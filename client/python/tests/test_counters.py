"""Checks the expiry and bounds of increments, and delayed pushes in batches and transactions."""

import asyncio

import pytest
from coracle_kv import ConditionFailedError, Counted, Increment, InvalidArgumentError, Push


def test_an_increment_returns_the_expiry_even_if_it_is_refused(coracle):
    kv = coracle.client()
    first = kv.try_increment("rate", max=1, ttl=60)
    expiry = kv.get("rate").expires_at_ms
    assert first and expiry and first == Counted(True, 1, expiry)
    second = asyncio.run(coracle.async_client().try_increment("rate", max=1, ttl=90))
    assert not second and second == Counted(False, None, expiry)
    assert kv.batch([Increment("rate", max=2)]).results[0].expires_at_ms == expiry
    assert kv.batch([Increment("rate", max=2)]).current.expires_at_ms == expiry
    assert kv.try_increment("lasting", 0) == Counted(True, 0, None)


def test_a_limit_always_ends_but_a_stock_does_not(coracle):
    kv = coracle.client()
    kv.pipeline([Increment("rate"), Increment("stock")])
    refused = kv.try_increment("rate", max=1, ttl=60)
    assert not refused and refused.expires_at_ms and kv.get("rate").expires_at_ms
    assert kv.increment_within("stock", -1, min=0, ttl=60) == 0
    assert kv.get("stock").expires_at_ms is None


def test_bounds_are_never_dropped(coracle):
    with pytest.raises(TypeError, match="needs a batch"):
        coracle.client().pipeline([Increment("n", min=0)])
    with pytest.raises(InvalidArgumentError, match="keeps the TTL"):
        coracle.client().transact(lambda tx: tx.increment("n", max=0, keep_ttl=False))


def test_a_transaction_increments_and_pushes_with_a_delay(coracle):
    kv = coracle.client()
    kv.queue("mails").create()
    kv.batch([Increment("seats", 3), Push("mails", "close", delay=3600)])

    async def book(tx):
        tx.increment("seats", -2, min=0)
        tx.increment("booked", ttl=60)
        tx.push("mails", "remind", delay=3600)
        return int(await tx.get("booked"))

    assert asyncio.run(coracle.async_client().transact(book)) == 1
    with pytest.raises(ConditionFailedError, match='"seats"'):
        kv.transact(lambda tx: tx.increment("seats", -2, min=0))
    assert (int(kv.get("seats")), kv.queue("mails").info().later) == (1, 2)
    assert kv.get("booked").expires_at_ms
