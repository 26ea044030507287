"""Defines the operations of `batch` and `pipeline`, and checks conditions and expiries."""

from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

from ._errors import InvalidArgumentError
from ._types import UNSET, Data, Duration, Moment, Unset

Condition: TypeAlias = tuple[str, object] | None
"""A condition as the native module takes it: the keyword and its argument."""

_EPOCH = datetime.fromtimestamp(0, UTC)
# The nodes take a lower expiry for a mistake, such as seconds. This one passed in 2001.
_EXPIRY_MS_MIN = 10**12


def expiry(expires_at: object) -> int | None:
    """Returns the argument `expires_at` in milliseconds since 1970."""
    if expires_at is None or isinstance(expires_at, int):
        return expires_at
    if not isinstance(expires_at, datetime):
        raise TypeError(
            "expires_at must be a datetime, or an int of milliseconds since 1970, not "
            f"{type(expires_at).__name__}: pass a span of time as ttl"
        )
    if expires_at.utcoffset() is None:
        raise InvalidArgumentError(
            "expires_at has no time zone: create it with one, as in datetime.now(UTC)"
        )
    return max((expires_at - _EPOCH) // timedelta(milliseconds=1), _EXPIRY_MS_MIN)


def condition(
    if_absent: object, if_version: object, if_value: object, if_present: object
) -> Condition:
    """Returns the one condition that the keywords give, if any."""
    if if_version is UNSET and if_value is UNSET and if_present is False:
        if if_absent is False:
            return None
        if if_absent is True:
            return ("if_absent", True)
    given = [("if_absent", if_absent)] if if_absent is not False else []
    given += [("if_present", if_present)] if if_present is not False else []
    given += [("if_version", if_version)] if if_version is not UNSET else []
    given += [("if_value", if_value)] if if_value is not UNSET else []
    for name, argument in given:
        if argument is None:
            raise TypeError(
                f"{name} is None, and ignoring it would make the write unconditional: "
                "leave it out, or pass if_absent=True to require that the key is absent"
            )
    for name, flag in [("if_absent", if_absent), ("if_present", if_present)]:
        if not isinstance(flag, bool):
            raise TypeError(f"{name} must be True or False, not {type(flag).__name__}")
    if len(given) > 1:
        names = " and ".join(name for name, _ in given)
        raise TypeError(f"a write takes one condition, but got {names}")
    if if_version == 0:
        raise InvalidArgumentError(
            "if_version=0 never holds: pass if_absent=True to require that the key is absent"
        )
    return given[0]


@dataclass(frozen=True, slots=True)
class Put:
    """Writes a value. The arguments are those of `Client.put`."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: Duration | None = None
    expires_at: Moment | None = None
    keep_ttl: bool = False
    if_absent: bool = False
    if_present: bool = False
    if_version: int | Unset = UNSET
    if_value: Data | Unset = UNSET
    keyspace: str | None = None

    def __post_init__(self) -> None:
        condition_of(self)


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes a key. The arguments are those of `Client.delete`."""

    key: Data
    _: KW_ONLY
    if_present: bool = False
    if_version: int | Unset = UNSET
    if_value: Data | Unset = UNSET
    keyspace: str | None = None

    def __post_init__(self) -> None:
        condition_of(self)


@dataclass(frozen=True, slots=True)
class Increment:
    """Adds to a counter like `Client.increment`. In a batch it may have a condition.

    A sum below `min` or above `max` fails the batch like a condition.
    """

    key: Data
    by: int = 1
    _: KW_ONLY
    ttl: Duration | None = None
    expires_at: Moment | None = None
    keep_ttl: bool = True
    if_absent: bool = False
    if_present: bool = False
    if_version: int | Unset = UNSET
    if_value: Data | Unset = UNSET
    keyspace: str | None = None
    min: int | None = None
    max: int | None = None

    def __post_init__(self) -> None:
        condition_of(self)


@dataclass(frozen=True, slots=True)
class Append:
    """Stores a value under the next number like `Client.append`. Its result's `counter` is that.

    All appends of a batch must lie in one entity. They are numbered in the order given.
    """

    prefix: Data
    value: Data
    _: KW_ONLY
    counter: Data
    ttl: Duration | None = None
    expires_at: Moment | None = None
    keyspace: str | None = None


@dataclass(frozen=True, slots=True)
class Check:
    """Makes a batch depend on a key that it does not write."""

    key: Data
    _: KW_ONLY
    if_absent: bool = False
    if_present: bool = False
    if_version: int | Unset = UNSET
    if_value: Data | Unset = UNSET
    keyspace: str | None = None

    def __post_init__(self) -> None:
        if condition_of(self) is None:
            raise TypeError("Check needs a condition: pass if_absent, if_version or if_value")


@dataclass(frozen=True, slots=True)
class Touch:
    """Sets a key's TTL like `Client.touch`. The batch fails if the key is absent."""

    key: Data
    ttl: Duration | None
    _: KW_ONLY
    expires_at: Moment | None = None
    keyspace: str | None = None


@dataclass(frozen=True, slots=True)
class Push:
    """Adds a task to a queue in a batch, due now or after `delay`. Create the queue first."""

    queue: str
    body: Data
    _: KW_ONLY
    delay: Duration | None = None


Operation: TypeAlias = Put | Delete | Increment | Append | Check | Touch | Push
"""One operation of a batch. Without `keyspace`, its key is in the keyspace of the client."""


def condition_of(operation: Put | Delete | Increment | Append | Check | Touch) -> Condition:
    """Returns an operation's condition, if any."""
    if isinstance(operation, Append | Touch):
        return None
    if_absent = False if isinstance(operation, Delete) else operation.if_absent
    return condition(if_absent, operation.if_version, operation.if_value, operation.if_present)
