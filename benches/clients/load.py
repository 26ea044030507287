"""Runs one turn of `coracle-bench clients` in Python, and prints its figures as JSON.

The argument is a JSON object from benches/src/clients/programs.rs. A failed call or a wrong value
ends the program.
"""

import asyncio
import json
import random
import re
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

turn = SimpleNamespace(**json.loads(sys.argv[1]))
KEYS = [f"key/{number:012}" for number in range(turn.keys)]
HEADS = [number.to_bytes(8) for number in range(turn.keys)]
IS_CORACLE = turn.system == "coracle"


def connect():
    """Returns a client, and its method that reads."""
    if IS_CORACLE:
        from coracle_kv import AsyncClient, Client

        client = (AsyncClient if turn.asyncio else Client)(turn.address)
        return client, client.get if turn.batch == 1 else client.multi_get
    import redis.asyncio
    import redis.utils

    if not redis.utils.HIREDIS_AVAILABLE:
        sys.exit("redis-py cannot load hiredis")
    host, port = turn.address.split(":")
    module = redis.asyncio if turn.asyncio else redis
    client = module.Redis(host=host, port=int(port), max_connections=turn.callers)
    return client, client.get if turn.batch == 1 else client.mget


def draw():
    """Returns the number of a random key and the key, or a list of each."""
    if turn.batch == 1:
        number = int(random.random() * turn.keys)
        return number, KEYS[number]
    numbers = random.choices(range(turn.keys), k=turn.batch)
    return numbers, [KEYS[number] for number in numbers]


def check(numbers, answer):
    """Checks that each value has the right size and names its key."""
    pairs = ((numbers, answer),) if turn.batch == 1 else zip(numbers, answer, strict=True)
    for number, found in pairs:
        value = found.value if IS_CORACLE and found is not None else found
        if value is None or len(value) != turn.value_bytes or not value.startswith(HEADS[number]):
            raise AssertionError(f"wrong value for {KEYS[number]}: {value!r}")


class Window:
    """The calls of all callers during a period that starts now."""

    def __init__(self, seconds):
        self.latencies = []
        self.cpu, self.began = time.process_time(), time.perf_counter()
        self.end = self.began + seconds

    def call(self, read):
        while time.perf_counter() < self.end:
            numbers, keys = draw()
            began = time.perf_counter()
            answer = read(keys)
            self.latencies.append(time.perf_counter() - began)
            check(numbers, answer)

    async def call_async(self, read):
        while time.perf_counter() < self.end:
            numbers, keys = draw()
            began = time.perf_counter()
            answer = await read(keys)
            self.latencies.append(time.perf_counter() - began)
            check(numbers, answer)

    def figures(self):
        cpu, seconds = time.process_time() - self.cpu, time.perf_counter() - self.began
        return {
            "per_second": len(self.latencies) / seconds,
            "median_us": statistics.median(self.latencies) * 1e6,
            "cpu_us": cpu / len(self.latencies) * 1e6,
        }


def measure():
    client, read = connect()
    read(draw()[1])
    with ThreadPoolExecutor(turn.callers) as pool:
        for seconds in (turn.warmup_seconds, turn.seconds):
            window = Window(seconds)
            list(pool.map(window.call, [read] * turn.callers))
    figures = window.figures()
    client.close()
    return figures


async def measure_async():
    client, read = connect()
    await read(draw()[1])
    for seconds in (turn.warmup_seconds, turn.seconds):
        window = Window(seconds)
        await asyncio.gather(*(window.call_async(read) for _ in range(turn.callers)))
    figures = window.figures()
    await (client.close() if IS_CORACLE else client.aclose())
    return figures


def peak_mib():
    """Returns the most memory that this process has held."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


class CatchUp:
    """The changes that a watch reads, from now on."""

    def __init__(self):
        self.seen, self.left, self.window = bytearray(turn.changes), turn.changes, Window(0)

    def is_last(self, event):
        if entry := getattr(event, "entry", None):
            value = entry.value
            if len(value) != turn.change_bytes:
                raise AssertionError(f"wrong value for {event.key}")
            number = int.from_bytes(value[:4])
            self.left -= not self.seen[number]
            self.seen[number] = True
        return self.left == 0

    def figures(self, mib_before):
        added_mib, seconds = peak_mib() - mib_before, time.perf_counter() - self.window.began
        self.window.latencies = [seconds / turn.changes] * turn.changes
        return self.window.figures() | {"added_mib": added_mib}


def measure_watch():
    """Measures a watch that catches up with the changes, beside one that is left unread."""
    kv = connect()[0].keyspace("watched")
    kv.get("connect")
    mib_before, unread = peak_mib(), kv.watch(after=int(turn.after))
    next(unread)
    changes = CatchUp()
    any(map(changes.is_last, kv.watch(after=int(turn.after))))
    return changes.figures(mib_before)


async def measure_watch_async():
    kv = connect()[0].keyspace("watched")
    await kv.get("connect")
    mib_before, unread = peak_mib(), kv.watch(after=int(turn.after))
    await anext(unread)
    changes = CatchUp()
    async for event in kv.watch(after=int(turn.after)):
        if changes.is_last(event):
            break
    return changes.figures(mib_before)


if turn.asyncio:
    print(json.dumps(asyncio.run(measure_watch_async() if turn.changes else measure_async())))
else:
    print(json.dumps(measure_watch() if turn.changes else measure()))
