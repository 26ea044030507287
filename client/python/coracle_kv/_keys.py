"""Builds keys from parts and splits them, alike in every language."""

from typing import overload

from ._native import join_key
from ._native import split_key as split_natively


@overload
def key(*parts: str | int) -> str: ...
@overload
def key(*parts: str | int | bytes) -> str | bytes: ...
def key(*parts: str | int | bytes) -> str | bytes:
    """Joins parts with `/`. The key is bytes if a part is, and otherwise text.

    A number, from 0 to 2**64 - 1, gets 20 digits as in `append`, so that keys sort by it. Text is
    escaped, so that it stays one part. An empty last part gives a prefix: `key("general", "")`.
    """
    joined = join_key(parts)
    return joined if any(isinstance(part, bytes) for part in parts) else joined.decode()


@overload
def split_key(key: str) -> tuple[str | int, ...]: ...
@overload
def split_key(key: bytes) -> tuple[bytes | int, ...]: ...
def split_key(key: str | bytes) -> tuple[str | bytes | int, ...]:
    """Returns the parts that `key` has joined. It splits any key, and bytes into bytes."""
    parts = split_natively(key)
    if not isinstance(key, str):
        return tuple(parts)
    return tuple(part if isinstance(part, int) else part.decode() for part in parts)
