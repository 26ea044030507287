"""Collects the range of a delete-range, and refuses one that is open without `all=True`."""

from ._errors import InvalidArgumentError
from ._types import Data


def range_to_delete(
    bounds: tuple[Data | None, ...],
    start: Data | None,
    end: Data | None,
    prefix: Data | None,
    whole: object,
) -> tuple[Data | None, Data | None, Data | None]:
    """Returns start, end and prefix. `bounds` are the positional arguments, `whole` is `all`."""
    if not isinstance(whole, bool):
        raise TypeError(f"all must be True or False, not {type(whole).__name__}")
    if len(bounds) > 2 or any(named is not None for named in (start, end)[: len(bounds)]):
        raise TypeError("a delete-range takes one start and one end: pass them as start= and end=")
    start = bounds[0] if bounds else start
    end = bounds[1] if len(bounds) == 2 else end
    if bounds and end is None and not prefix:
        raise InvalidArgumentError(
            "a lone positional argument would delete every later key, whatever its prefix: pass "
            "prefix=..., or start=... with all=True if you mean that"
        )
    if not (whole or prefix or (start and end is not None)):
        raise InvalidArgumentError(
            "a delete-range needs a prefix, or both start and end, none of them empty: pass "
            "all=True to delete a range that is open, or the whole keyspace"
        )
    return start, end, prefix
