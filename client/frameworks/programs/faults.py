"""Asks the testbed for the loss of a node."""

import os
import socket


def lose_leader() -> None:
    """Returns once the leader of the key `count` is dead."""
    host, port = os.environ["LOSE_LEADER"].split(":")
    with socket.create_connection((host, int(port))) as connection, connection.makefile() as reply:
        if reply.read() != "lost":
            raise RuntimeError("the testbed could not kill a leader: see its output")
