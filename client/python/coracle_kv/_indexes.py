"""Defines the queries of an index, and checks their values."""

from decimal import Decimal
from typing import SupportsIndex

from ._described import Described, Items, Mode, Steps, call, stream
from ._errors import InvalidArgumentError
from ._native import Calls, Item
from ._results import Listing
from ._scans import scan_items
from ._types import UNSET, Consistency, Duration, FieldValue, Unset

_NO_RANGE = (None, None, None)
_BOUNDS = ("gt", "gte", "lt", "lte")


class Index(Described[Mode]):
    """An index of a keyspace, from `Client.index` or `Snapshot.index`.

    A query returns what a scan at its version would, filtered and ordered by the fields and then by
    key. It raises `IndexNotFilledError` until the index is filled.
    """

    name: str
    """The index's name in its keyspace."""

    def __init__(self, calls: Calls, mode: type[Mode], name: str, at: int | None = None) -> None:
        self._calls, self._mode, self.name, self._at = calls, mode, name, at

    @stream
    def scan(
        self,
        *values: FieldValue,
        gt: FieldValue | Unset = UNSET,
        gte: FieldValue | Unset = UNSET,
        lt: FieldValue | Unset = UNSET,
        lte: FieldValue | Unset = UNSET,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        page_bytes: int | None = None,
        timeout: Duration | None = None,
    ) -> Items[Item]:
        """Iterates over the keys with these values, at one version. See `Client.scan` for the rest.

        Args:
            values: The values of the index's first fields. `"17"`, `17` and `True` all differ, and
                `17` equals `17.0`.
            gt: Only keys whose next field is greater, and of the same kind.
            gte: Instead of `gt`: greater or equal.
            lt: Only keys whose next field is less, and of the same kind.
            lte: Instead of `lt`: less or equal.
        """
        query = self._query(values, (gt, gte, lt, lte))
        options = (limit, reverse, keys_only, self._at, page_bytes)
        yield from scan_items(self._calls, _NO_RANGE, options, None, timeout, query)

    @stream
    def left_out(
        self, *, limit: int | None = None, keys_only: bool = False, timeout: Duration | None = None
    ) -> Items[Item]:
        """Iterates over the keys that no query finds, although they may have every field.

        Such a key's value is no JSON, or a field is an array or an object.
        """
        query = (self.name, (), (None,) * len(_BOUNDS), True)
        options = (limit, False, keys_only, self._at, None)
        yield from scan_items(self._calls, _NO_RANGE, options, None, timeout, query)

    @call
    def list(
        self,
        *values: FieldValue,
        limit: int,
        cursor: str | None = None,
        gt: FieldValue | Unset = UNSET,
        gte: FieldValue | Unset = UNSET,
        lt: FieldValue | Unset = UNSET,
        lte: FieldValue | Unset = UNSET,
        reverse: bool = False,
        keys_only: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
        any_replica: bool = False,
        after_write: str | Unset | None = UNSET,
        timeout: Duration | None = None,
    ) -> Steps[Listing]:
        """Reads one page of the keys with these values. See `scan` for the other arguments.

        Args:
            limit: The most items to return, from 1 to 10,000.
            cursor: The `cursor` of the previous page. It does not expire.
            consistency: As for `Client.get`, if up to 1,000 keys are read from one shard. Other
                lists are linearizable, and none follows the client's default.
            max_staleness: Likewise.
            any_replica: Likewise.
            after_write: Likewise.
        """
        query = self._query(values, (gt, gte, lt, lte))
        options = (limit, reverse, keys_only, self._at, None)
        mark = None if after_write is UNSET else after_write or ""
        freshness = (consistency, max_staleness, any_replica, mark)
        listing = self._calls.listing(_NO_RANGE, options, cursor, freshness, timeout, query)
        return Listing(*(yield listing))

    def _query(self, values: tuple[object, ...], bounds: tuple[object, ...]) -> tuple[object, ...]:
        equal = [_native_value(f"value {n} of the query", it) for n, it in enumerate(values, 1)]
        given = zip(_BOUNDS, bounds, strict=True)
        limits = [None if it is UNSET else _native_value(name, it) for name, it in given]
        return (self.name, equal, limits, False)


def _native_value(name: str, value: object) -> object:
    """Returns a value as the native module takes it: a number as a tuple of its decimal text."""
    kind = type(value).__name__
    if isinstance(value, bool | str | bytes | bytearray):
        return value
    if isinstance(value, memoryview):
        return value.tobytes()
    if isinstance(value, float):
        # These are the digits that `json.dumps` stores. Those of the exact binary value differ.
        value = Decimal(float.__repr__(value))
    elif isinstance(value, SupportsIndex):
        value = Decimal(value.__index__())
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise InvalidArgumentError(f"{name} is {value}, which JSON lacks: pass a finite number")
        return (str(value),)
    if value is None:
        raise TypeError(
            f"{name} is None, but a key whose field is null or missing is in no index: leave it "
            "out to match every value"
        )
    advice = "pass it in the form that the keys' JSON has"
    if isinstance(value, list | tuple | set | frozenset | dict):
        advice = "pass one argument for each field, and make one query for each alternative"
    raise TypeError(f"{name} must be str, bytes, a number or a bool, not {kind}: {advice}")
