"""Names the types of arguments."""

import enum
from datetime import timedelta
from typing import Final, Literal, TypeAlias

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or value. Text is stored as UTF-8."""

Duration: TypeAlias = float | timedelta
"""Seconds, or a timedelta."""

Consistency: TypeAlias = Literal["linearizable", "session", "any"]
"""What a read sees: every acknowledged write, all that this client has seen, or any state."""

Outcome: TypeAlias = Literal["not_applied", "applied", "unknown"]
"""What became of a failed write."""


class Unset(enum.Enum):
    """The default of a condition. `None` cannot be it: a forgotten `None` must be refused."""

    UNSET = enum.auto()

    def __repr__(self) -> str:
        return "UNSET"


UNSET: Final = Unset.UNSET
