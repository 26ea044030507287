#!/usr/bin/env python3
"""Makes thumbnails from a work queue, with retries and a list of dead tasks.

    coracle keyspace create images
    coracle queue create thumbnails
    python thumbnails.py HOST:PORT...
    coracle queue dead thumbnails

If a worker dies, another gets its task. So work can run twice, and must be idempotent: here it
overwrites the same key. After ten attempts a task is dead, and waits for `coracle queue retry`.
"""

import sys

from coracle_client import Client
from coracle_feed import Queue

# Length of a lease. It must exceed the longest time that one task takes.
VISIBILITY_TIMEOUT_MS = 2_000
# Wait after the first failure; it doubles with each further one. A real service waits seconds.
BACKOFF_MS = 2
# Seconds without a task after which this worker ends. A real one waits for ever.
IDLE_MAX = 2.5


def upload(client, tasks, name, image):
    """Stores an image, then asks for its thumbnail."""
    client.put(b"image/" + name, image, "images")
    tasks.push(name)


def shrink(image, attempt):
    """Stands for an image library. It fails twice on a huge image, and always on a corrupt one."""
    if image.startswith(b"corrupt") or (image.startswith(b"huge") and attempt < 3):
        raise ValueError("cannot shrink the image")
    return image[:4]


def work(client, tasks):
    """Runs one worker. Start as many as you need."""
    while task := tasks.take(IDLE_MAX):
        name, attempt = task.record.body, task.record.attempts
        # An image that was deleted meanwhile needs no thumbnail.
        if (image := client.get(b"image/" + name, "images")) is not None:
            try:
                client.put(b"thumbnail/" + name, shrink(image, attempt), "images")
            except ValueError:
                tasks.retry_after(task, BACKOFF_MS * 2 ** (attempt - 1))
                continue
        if tasks.done(task):
            print(f"done: {name.decode()}, attempt {attempt}")


def main():
    client = Client(sys.argv[1:])
    tasks = Queue(client, "thumbnails", VISIBILITY_TIMEOUT_MS)
    # A worker takes the first task, and stalls.
    upload(client, tasks, b"cat", b"cat on a mat")
    stalled = tasks.take()
    upload(client, tasks, b"map", b"huge map")
    upload(client, tasks, b"scan", b"corrupt")
    work(client, tasks)
    assert not tasks.done(stalled), "the stalled worker has lost its lease"
    for task in tasks.dead():
        print(f"dead: {task.record.body.decode()}, {task.record.attempts} attempts")


if __name__ == "__main__":
    main()
