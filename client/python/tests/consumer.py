"""Watches, works and subscribes for `coracle-jepsen clients`, through the package's public API.

Usage: consumer.py asyncio|threads SEEDS NAME AFTER. jepsen/live/src/scenario/clients/consumers.rs
describes the lines that it writes.
"""

import asyncio
import os
import sys
import threading

from coracle_kv import AsyncClient, Change, Client

# A task whose take lost its answer comes again after this many seconds.
LEASE = 5


def say(kind, what):
    # One write, so that the lines of threads do not mix.
    os.write(1, f"{kind} {what}\n".encode())


def say_event(event):
    if isinstance(event, Change):
        say("change", event.key)
    else:
        say("resolved", event.version)


def say_work(work):
    if hasattr(work, "body"):
        say("task", work.body.decode())
    else:
        say("delivery", work.key)


def streams(client, name, after):
    kv = client.keyspace("consumed")
    return kv.watch(after=int(after)), kv.queue(name).consume(lease=LEASE), kv.subscribe(name)


def run_threads(events, *sources):
    def watch():
        for event in events:
            say_event(event)

    def consume(source):
        for work in source:
            with work:
                say_work(work)

    threading.excepthook = lambda failed: say("failed", repr(failed.exc_value))
    threading.Thread(target=watch, daemon=True).start()
    for source in sources:
        threading.Thread(target=consume, args=[source], daemon=True).start()
    sys.stdin.read()


async def run_asyncio(events, *sources):
    async def watch():
        async for event in events:
            say_event(event)

    async def consume(source):
        async for work in source:
            async with work:
                say_work(work)

    jobs = [watch(), *map(consume, sources), asyncio.to_thread(sys.stdin.read)]
    tasks = [asyncio.create_task(job) for job in jobs]
    ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    say("ended", repr(ended.pop().exception()))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["asyncio", seeds, name, after]:
            asyncio.run(run_asyncio(*streams(AsyncClient(seeds), name, after)))
        case ["threads", seeds, name, after]:
            run_threads(*streams(Client(seeds), name, after))
        case _:
            sys.exit(__doc__)
