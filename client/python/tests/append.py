"""Runs the transactions of `coracle-jepsen transactions` through the package's public API.

Usage: append.py asyncio|threads SEEDS. jepsen/live/src/scenario/transactions/languages.rs describes
the lines that it reads and writes.
"""

import asyncio
import json
import sys
from functools import partial

from coracle_kv import AsyncClient, Client, CoracleError


def append(keyspace, key, entry, suffix):
    value = "" if entry is None else entry.value.decode()
    if suffix:
        keyspace.put(key, value + suffix)
    return value


def run(plan, values, tx):
    values.clear()
    for name, key, suffix in plan:
        keyspace = tx.keyspace(name)
        values.append(append(keyspace, key, keyspace.get(key), suffix))


async def run_async(plan, values, tx):
    values.clear()
    for name, key, suffix in plan:
        keyspace = tx.keyspace(name)
        values.append(append(keyspace, key, await keyspace.get(key), suffix))


async def serve(mode, seeds):
    client = AsyncClient(seeds) if mode == "asyncio" else Client(seeds)
    while line := await asyncio.to_thread(sys.stdin.readline):
        plan, values, outcome = json.loads(line), [], None
        try:
            if isinstance(client, AsyncClient):
                await client.transact(partial(run_async, plan, values))
            else:
                await asyncio.to_thread(client.transact, partial(run, plan, values))
        except CoracleError as error:
            outcome = error.outcome
        print(json.dumps({"values": values, "outcome": outcome}), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
