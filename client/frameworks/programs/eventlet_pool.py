"""Increments from green threads of eventlet, before, during and after the loss of a leader."""

import os

import eventlet

THREADS = 50

# Increments before the loss, and again after it.
INCREMENTS = 1000


def main():
    # eventlet must patch the standard library before other modules import it.
    eventlet.monkey_patch()
    from coracle_kv import Client
    from faults import lose_leader

    kv = Client(os.environ["SEEDS"])
    counts, waiting, overlaps = [], set(), []
    end = None

    def work(number):
        nonlocal end
        while end is None or len(counts) < end:
            waiting.add(number)
            overlaps.append(len(waiting))
            counts.append(kv.increment("count"))
            waiting.remove(number)
            if len(counts) == INCREMENTS:
                lose_leader()
                end = len(counts) + INCREMENTS

    list(eventlet.GreenPool(THREADS).imap(work, range(THREADS)))
    assert sorted(counts) == list(range(1, len(counts) + 1)), sorted(counts)
    assert max(overlaps) == THREADS, f"only {max(overlaps)} green threads waited at once"
    print(len(counts))


if __name__ == "__main__":
    main()
