"""Names the types of arguments."""

import enum
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Final, Literal, TypeAlias

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or value. Text is stored as UTF-8."""

Duration: TypeAlias = float | timedelta
"""Seconds, or a timedelta."""

Moment: TypeAlias = datetime | int
"""A datetime with a time zone, or milliseconds since 1970, such as an entry's `expires_at_ms`."""

FieldValue: TypeAlias = Data | bool | int | float | Decimal
"""A value in a query of an index. It matches only fields of its kind: text, boolean or number."""

Consistency: TypeAlias = Literal["linearizable", "session", "any"]
"""What a read sees: every acknowledged write, all that this client has seen, or any state."""

Outcome: TypeAlias = Literal["not_applied", "applied", "unknown"]
"""What became of a failed write."""


class Unset(enum.Enum):
    """The default of a condition or bound, so that a forgotten `None` can be refused."""

    UNSET = enum.auto()

    def __repr__(self) -> str:
        return "UNSET"


UNSET: Final = Unset.UNSET
