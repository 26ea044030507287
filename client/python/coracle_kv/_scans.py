"""Describes a scan by items, for both clients, snapshots and indexes."""

import contextlib
import time

from ._described import Items
from ._errors import CoracleError
from ._native import Calls, Item

# Seconds after which a reader that is still within a page asks for a small one, and drops it.
# Shards keep a scan's version for five minutes after each page.
RENEW_AFTER = 30.0


def scan_items(
    calls: Calls,
    keys: tuple[object, ...],
    options: tuple[object, ...],
    resume: object,
    timeout: object,
    query: tuple[object, ...] | None = None,
) -> Items[Item]:
    """Yields the items of all pages. The last of the `options` is the size of a page."""
    is_last = False
    while not is_last:
        page = yield calls.scan_page(keys, options, resume, timeout, to_end=True, query=query)
        items, _, resume, is_last = page
        due = time.monotonic() + RENEW_AFTER
        for item in items:
            if not is_last and time.monotonic() >= due:
                # The next page reports an error that persists.
                with contextlib.suppress(CoracleError):
                    small = (*options[:-1], 1)
                    yield calls.scan_page(keys, small, resume, timeout, to_end=True, query=query)
                due = time.monotonic() + RENEW_AFTER
            yield [item]
