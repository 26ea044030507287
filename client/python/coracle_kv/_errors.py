"""Defines the exceptions. A call raises one only after its retries have ended."""

from typing import Any

from ._types import Outcome


class CoracleError(Exception):
    """A failed call. For a write, `outcome` says whether it was applied."""

    kind: str = "Internal"
    """The category, such as `"TimedOut"`. Those that programs handle have a subclass."""
    outcome: Outcome = "not_applied"
    """After `"unknown"`, repeating the call may write twice. `"not_applied"` for every read."""
    reason: str | None = None
    """The server's reason, such as `"NO_QUORUM"`."""
    retryable: bool = False
    """Whether repeating the call is safe and may succeed."""
    retry_after: float | None = None
    """Seconds that the server asks to wait before a retry."""
    limit: str | None = None
    """Name of the limit that a node found exceeded."""
    key: str | None = None
    """Key of a transaction's first false condition, or counter of a failed increment or append."""
    shard: int | None = None
    """Shard of the last attempt."""
    node: int | None = None
    """Node of the last attempt."""
    attempts: int = 0
    """Number of attempts; 0 if the call was never sent."""
    request_id: str | None = None
    """The write's request id, for searching server logs."""


class InvalidArgumentError(CoracleError, ValueError):
    """An argument or setting is invalid, or an atomic call spans several entities."""

    kind = "InvalidArgument"


class TooLargeError(InvalidArgumentError):
    """A key, value or batch exceeds the limit that the message names."""

    kind = "TooLarge"


class TimedOutError(CoracleError, TimeoutError):
    """No response arrived in time."""

    kind = "TimedOut"


class UnavailableError(CoracleError, ConnectionError):
    """No node is reachable, a shard has no quorum, or the cluster awaits `coracle init`."""

    kind = "Unavailable"


class ClosedError(CoracleError):
    """The client has been closed."""

    kind = "Closed"


class NotFoundError(CoracleError):
    """The keyspace or index does not exist. An absent key is no error."""

    kind = "NotFound"


class ConflictError(CoracleError):
    """The object exists with other settings."""

    kind = "Conflict"


class VersionGoneError(CoracleError):
    """The version to read is older than the keyspace's history."""

    kind = "VersionGone"


class IndexNotFilledError(CoracleError):
    """The index is still being filled, or was not filled at the version to read."""

    kind = "IndexNotFilled"


class ConditionFailedError(CoracleError):
    """A condition of a transaction failed, or the counter of an append is behind its keys."""

    kind = "ConditionFailed"


class LockLostError(ConditionFailedError):
    """A lock was lost before its release, so another holder may have had it."""


class TransactionConflictError(CoracleError):
    """Other writers kept changing what a transaction read. The message names the keys."""

    kind = "TransactionConflict"


class UnauthenticatedError(CoracleError):
    """The certificate or token is missing, invalid, expired or revoked."""

    kind = "Unauthenticated"


class NotAllowedError(CoracleError):
    """No grant permits the call."""

    kind = "NotAllowed"


class OverloadedError(CoracleError):
    """The cluster is overloaded, or this client has too many pending calls."""

    kind = "Overloaded"


class RateLimitedError(CoracleError):
    """The caller or the keyspace stayed over its rate limit until the timeout."""

    kind = "RateLimited"


class QuotaExceededError(CoracleError):
    """The keyspace is over its quota: only reads and deletes are served."""

    kind = "QuotaExceeded"


class DiskFullError(CoracleError):
    """A disk is full: only reads and deletes are served."""

    kind = "DiskFull"


_CLASSES: dict[str, type[CoracleError]] = {
    **{cls.kind: cls for cls in CoracleError.__subclasses__()},
    "TooLarge": TooLargeError,
    "CrossEntity": InvalidArgumentError,
    "NotInitialized": UnavailableError,
}


def note_earlier_steps(error: CoracleError) -> None:
    """Makes the outcome unknown, for the failure of a delete whose earlier steps have run."""
    if error.outcome != "unknown":
        error.args = (f"{error}, but earlier steps may have been applied",)
        error.outcome, error.retryable = "unknown", False


def create_error(message: str, fields: dict[str, Any]) -> CoracleError:
    """Creates the exception for `fields["kind"]`."""
    # The message is the only argument, and the rest is in `__dict__`, so pickle needs no help.
    error = _CLASSES.get(fields["kind"], CoracleError)(message)
    vars(error).update(fields)
    return error
