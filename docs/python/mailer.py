#!/usr/bin/env python3
"""Sends a mail for every order, as a member of a consumer group. Runs until it is killed.

    coracle keyspace create orders
    coracle subscription create mailer --keyspace orders --prefix order/
    python mailer.py HOST:PORT...
    coracle put -k orders order/1 ada@example.org

Start several: they share the orders. If one dies, the others take over after 10 s, from the last
change that it acknowledged. So a mail can be requested twice, under the same idempotency key.
"""

import sys
import time

from coracle_client import Client
from coracle_feed import Member


def send_mail(idempotency_key, address):
    """Stands for a mail provider's API. An exception makes the member try again."""
    time.sleep(0.05)
    print(f"sent {idempotency_key} to {address}", flush=True)


def handle(change):
    # A deleted order needs no mail.
    if change.HasField("entry"):
        send_mail(f"{change.key.decode()}@{change.version}", change.entry.value.decode())


if __name__ == "__main__":
    Member(Client(sys.argv[1:]), "mailer").run(handle)
