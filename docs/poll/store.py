"""Keeps the live poll's sessions, polls, votes and receipts. Every call to Coracle is here."""

import contextlib
import hashlib
import logging
import math
import os
import secrets
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Annotated
from urllib.parse import quote

from coracle_kv import AsyncClient, AsyncTransaction, Change, Increment, Push, Put
from pydantic import BaseModel, Field, StringConstraints

SESSION_SECONDS = int(os.environ.get("POLL_SESSION_SECONDS", "86400"))
# The votes and new polls that a user may try in one window. Further ones are refused.
TRIES_MAX = 10
WINDOW_SECONDS = 60
# The time in which a repeated request creates no second poll.
REQUEST_SECONDS = 3600
# The polls on the page. Older ones remain, under their links.
LISTED_MAX = 10

log = logging.getLogger("poll")

# One client serves the whole process. It retries through failovers, and applies a write once.
client = AsyncClient(
    os.environ["CORACLE_ENDPOINTS"], credentials=os.environ.get("CORACLE_CREDENTIALS"), timeout=10
)
records = client.keyspace("poll")
counters = client.keyspace("poll-counters")
receipts = client.queue("poll-receipts")

# Short enough for a key of 4 KiB, even if every character must be escaped.
Text = Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=100)]


class Poll(BaseModel):
    question: Text
    options: list[Text] = Field(min_length=2, max_length=10)


class Ballot(BaseModel):
    poll_id: str
    user: str
    option: int


def key(*parts: str | int) -> str:
    """Joins the parts of a key. It escapes them, so that a "/" in a name is no separator."""
    return "/".join(quote(str(part), safe="") for part in parts)


async def set_up() -> None:
    """Creates whatever is missing. Every process does so at its start."""
    await client.create_keyspace("poll", timeout=60)
    # A poll's counters form one entity, so a watch of them involves only one shard.
    await client.create_keyspace("poll-counters", entity="delimiter:/", timeout=60)
    await receipts.create(timeout=60)
    first = Poll(question="How do we cross the river?", options=["Coracle", "Kayak", "Swim"])
    await records.put(key("poll", 0), first.model_dump_json(), if_absent=True, timeout=60)


def session_key(token: str) -> str:
    """Hashes the token, so that a reader of the key cannot use the session."""
    return key("session", hashlib.sha256(token.encode()).hexdigest())


async def start_session(user: str) -> str:
    token = secrets.token_urlsafe()
    await records.put(session_key(token), user, ttl=SESSION_SECONDS)
    return token


async def user_of(token: str) -> str | None:
    session = await records.get(session_key(token))
    return session.text if session else None


async def end_session(token: str) -> None:
    await records.delete(session_key(token))


async def count_try(user: str) -> int:
    """Counts a try, and returns the seconds that the user must wait; 0 within the limit."""
    tries = await records.try_increment(key("tries", user), max=TRIES_MAX, ttl=WINDOW_SECONDS)
    if tries.applied:
        return 0
    return max(1, math.ceil((tries.expires_at_ms or 0) / 1000 - time.time()))


async def create_poll(poll: Poll, user: str, idempotency_key: str) -> str:
    """Stores a poll, and returns its id. Ids sort by time.

    A repeated request has the same idempotency key, and gets the id of the first.
    """
    request = key("request", user, idempotency_key)
    poll_id = f"{int(time.time())}-{secrets.token_hex(8)}"
    writes = [
        Put(request, poll_id, if_absent=True, ttl=REQUEST_SECONDS),
        Put(key("poll", poll_id), poll.model_dump_json()),
    ]
    while not (await records.batch(writes)).applied:
        # The key may have expired since.
        if first := await records.get(request):
            return first.text
    return poll_id


async def find_poll(poll_id: str) -> Poll | None:
    entry = await records.get(key("poll", poll_id))
    return Poll.model_validate_json(entry.value) if entry else None


async def newest_polls() -> list[tuple[str, Poll]]:
    return [
        (item.key.removeprefix("poll/"), Poll.model_validate_json(item.value))
        async for item in records.scan(prefix="poll/", reverse=True, limit=LISTED_MAX)
    ]


async def vote(ballot: Ballot) -> bool:
    """Stores the ballot, counts it and orders its receipt, or does nothing if the user has voted.

    The condition also makes it safe to repeat a vote whose outcome is unknown.
    """
    result = await records.batch(
        [
            Put(key("ballot", ballot.poll_id, ballot.user), str(ballot.option), if_absent=True),
            Increment(key(ballot.poll_id, ballot.option), keyspace="poll-counters"),
            Push("poll-receipts", ballot.model_dump_json()),
        ]
    )
    return result.applied


async def find_vote(poll_id: str, user: str) -> tuple[int | None, str | None]:
    """Returns the user's option and receipt, as far as they exist."""
    keys = [key("ballot", poll_id, user), key("receipt", poll_id, user)]
    ballot, receipt = await records.multi_get(keys)
    return int(ballot) if ballot else None, receipt.text if receipt else None


async def results(poll_id: str) -> AsyncIterator[dict[str, int]]:
    """Yields a poll's counters now, within a second of a change, and at least every 10 s."""
    counts: dict[str, int] = {}
    prefix = key(poll_id) + "/"
    async with contextlib.aclosing(counters.watch(prefix=prefix, with_snapshot=True)) as events:
        async for event in events:
            if not isinstance(event, Change):
                yield dict(counts)
            elif event.entry:
                name = event.key.removeprefix(prefix)
                # After a failover, a watch may repeat earlier values.
                counts[name] = max(counts.get(name, 0), int(event.entry))


async def issue_receipt(ballot: Ballot, tx: AsyncTransaction) -> None:
    """Stores and counts a receipt, unless it exists: a task can come twice."""
    receipt = key("receipt", ballot.poll_id, ballot.user)
    if not await tx.get(receipt):
        tx.put(receipt, secrets.token_hex(4))
        tx.keyspace("poll-counters").increment(key(ballot.poll_id, "receipts"))


async def work() -> None:
    """Issues receipts, one at a time, until `receipts.stop()`. The loop waits through outages."""
    async for task in receipts.consume(lease=10, time_limit=20):
        try:
            # After an exception or the time limit, the task comes again. Ten failures make it dead.
            async with task:
                ballot = Ballot.model_validate_json(task.body)
                await records.transact(partial(issue_receipt, ballot))
        except Exception:
            log.exception("task %s failed in attempt %d", task.id, task.attempt)
