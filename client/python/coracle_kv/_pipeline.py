"""Decides which writes of a pipeline are sent together, and collects their results."""

from collections import deque
from collections.abc import Iterable
from typing import Any, TypeAlias

from ._base import batch_part
from ._errors import CoracleError, create_error
from ._native import Call, Calls
from ._operations import Append, Check, Delete, Increment, Put, condition_of
from ._results import Written

# Limits the writes of a pipeline that are pending at once: one node's concurrency limit. Later
# ones are sent when these have ended, so they do not spend their timeout in a queue.
PIPELINE_PENDING_MAX = 1024

# The writes of one key that have no result yet, each with its position in the pipeline.
_Line: TypeAlias = deque[tuple[int, Call[Any]]]


class Pipeline:
    """One call of `pipeline`. A write is sent once the previous one of its key has ended."""

    def __init__(
        self,
        calls: Calls,
        operations: Iterable[Put | Delete | Increment],
        raise_on_error: bool,
        timeout: object,
    ) -> None:
        """Prepares all writes, so that a wrong type sends none."""
        self.results: list[Any] = []
        lines: dict[tuple[str, bytes], _Line] = {}
        for position, operation in enumerate(operations):
            call = _single_call(calls, operation, timeout)
            keyspace = calls.name if operation.keyspace is None else operation.keyspace
            key = operation.key.encode() if isinstance(operation.key, str) else bytes(operation.key)
            lines.setdefault((keyspace or "default", key), deque()).append((position, call))
            self.results.append(None)
        self._waiting = deque(lines.values())
        self._sent: list[_Line] = []
        self._raises = raise_on_error

    def next_calls(self) -> list[Call[Any]]:
        """Returns the calls to make concurrently, and none at the end."""
        count = min(len(self._waiting), PIPELINE_PENDING_MAX)
        self._sent = [self._waiting.popleft() for _ in range(count)]
        return [line[0][1] for line in self._sent]

    def record(self, answers: list[Any]) -> None:
        """Takes the native answers to `next_calls`."""
        for line, answer in zip(self._sent, answers, strict=True):
            result = answer if isinstance(answer, int | CoracleError) else Written(*answer)
            self.results[line.popleft()[0]] = result
            # Such a write may still be applied, or be repeated, after the later ones of its key.
            if isinstance(result, CoracleError) and (result.retryable or _may_be_applied(result)):
                while line:
                    self.results[line.popleft()[0]] = _unsent(result)
        self._waiting.extendleft(filter(None, reversed(self._sent)))
        error = next((answer for answer in answers if isinstance(answer, CoracleError)), None)
        if error is None or not self._raises:
            return
        # The caller sees only this error, and would repeat the whole pipeline if it were safe to.
        if len(self.results) > 1 and any(map(_may_be_applied, self.results)):
            error.outcome, error.retryable = "unknown", False
        raise error


def _single_call(calls: Calls, operation: object, timeout: object) -> Call[Any]:
    if isinstance(operation, Put | Delete | Increment) and operation.keyspace is not None:
        calls = calls.in_keyspace(operation.keyspace)
    match operation:
        case Put():
            # `calls` has the keyspace. Naming it again would make the put a batch.
            return calls.write((*batch_part(operation)[:-1], None), timeout)
        case Delete():
            return calls.delete(operation.key, condition_of(operation), timeout)
        case Increment(min=None, max=None) if condition_of(operation) is None:
            return calls.write((*batch_part(operation)[:-1], None), timeout)
        case Increment() if condition_of(operation) is None:
            raise TypeError("an Increment with bounds needs a batch")
        case Increment() | Check():
            raise TypeError("a Check, or an Increment with a condition, needs a batch")
        case Append():
            raise TypeError("an Append needs a batch, which numbers several in the order given")
        case _:
            found = type(operation).__name__
            raise TypeError(f"a pipeline takes Put, Delete and Increment, not {found}")


def _unsent(earlier: CoracleError) -> CoracleError:
    message = f"this write was not sent, because an earlier one of its key failed: {earlier}"
    return create_error(message, {"kind": earlier.kind, "retryable": earlier.retryable})


def _may_be_applied(result: Written | int | CoracleError | None) -> bool:
    if isinstance(result, CoracleError):
        return result.outcome != "not_applied"
    return isinstance(result, int) or bool(result)
