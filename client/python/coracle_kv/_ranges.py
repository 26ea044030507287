"""Collects the range of a delete-range, and warns if it may hold more than the caller meant."""

import warnings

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
    if start is None and end is None and prefix is None:
        if not whole:
            raise TypeError("a delete-range needs start, end or prefix: all=True deletes all keys")
        return None, None, ""
    if end is None and not prefix:
        if start and bounds:
            _warn(
                "a lone positional argument is the start of the range, so this deletes ALL LATER "
                "KEYS, whatever their prefix: pass prefix=..., or start=... if you mean that"
            )
        elif not start and not whole:
            _warn("an empty prefix or start deletes ALL KEYS: pass all=True if you mean that")
    return start, end, prefix


def _warn(message: str) -> None:
    # Python hides a DeprecationWarning by default. The level names the caller of the client.
    warnings.warn(f"delete-range: {message}", FutureWarning, stacklevel=4)
