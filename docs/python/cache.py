#!/usr/bin/env python3
"""Puts a cache in front of a slow function, and bounds how long it can be wrong.

    coracle keyspace create pages
    python cache.py HOST:PORT...

The function's result is stored under the version of its input, so it never becomes wrong. Only the
question "which version is current?" can be stale, and the near cache bounds that.
"""

import collections
import logging
import sys
import threading
import time

from coracle_client import Client, Failure
from coracle_feed import Watch, now_ms

log = logging.getLogger(__name__)

# Seconds for which a page may lack an edit. Use at least 1.
BOUND = 1.0
# Keys in the near cache. Beyond this the least recently used one goes.
KEYS_MAX = 10_000
# Time after which a result is computed again. It removes the results of old versions.
RESULT_TTL_MS = 3_600_000


class NearCache:
    """Entries of one keyspace in memory. A watch removes those that change. Thread-safe.

    Entries serve only while the last answered check was sent within the bound. Without the watch,
    reads go to the cluster. Call `forget` after a write to see it immediately.
    """

    def __init__(self, client, keyspace):
        self.client, self.keyspace, self.lock = client, keyspace, threading.Lock()
        # A key's entry, or None if it is absent; and the token of each key that is being read.
        self.entries, self.reading = collections.OrderedDict(), {}
        self.checked, self.hits = None, 0
        self.closing = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def close(self):
        self.closing.set()
        self.thread.join()

    def get(self, key):
        """Returns the key's Entry, or None."""
        with self.lock:
            if self._is_fresh() and key in self.entries:
                entry = self.entries[key]
                if entry is None or not 0 < entry.expires_at_ms <= now_ms(self.client):
                    self.entries.move_to_end(key)
                    self.hits += 1
                    return entry
            token = self.reading[key] = object()
        request = self.client.kv.GetRequest(keyspace=self.keyspace, key=key)
        try:
            answer = self.client.read("Get", request)
        except Failure:
            self.forget(key)
            raise
        entry = answer.entry if answer.HasField("entry") else None
        with self.lock:
            # If the key has changed during the read, the answer may already be old.
            if self.reading.get(key) is token:
                del self.reading[key]
                self.entries[key] = entry
                if len(self.entries) > KEYS_MAX:
                    self.entries.popitem(last=False)
        return entry

    def forget(self, key):
        with self.lock:
            self.entries.pop(key, None)
            self.reading.pop(key, None)

    def _is_fresh(self):
        # Both clocks count, because the monotonic one stands still in a suspended machine.
        return self.checked and all(now - then < BOUND for now, then in zip(clocks(), self.checked))

    def _run(self):
        while not self.closing.is_set():
            try:
                with Watch(self.client, keyspace=self.keyspace, keys_only=True) as watch:
                    self._follow(watch)
            except Failure as failure:
                log.warning("reads are not cached: %s", failure)
                self.closing.wait(1)

    def _follow(self, watch):
        watch.next()
        with self.lock:
            # What was read before the watch opened may have changed unnoticed.
            self.entries.clear()
            self.reading.clear()
        number, sent, is_answered = 0, None, True
        while not self.closing.is_set():
            if is_answered and (sent is None or time.monotonic() - sent[0] >= BOUND / 3):
                number, sent, is_answered = number + 1, clocks(), False
                watch.check(number)
            if response := watch.next(BOUND / 10):
                for change in response.changes:
                    self.forget(change.key)
                if response.checked == number:
                    is_answered = True
                    if not response.unchecked:
                        self.checked = sent


def clocks():
    return time.monotonic(), time.time()


class Site:
    """One process of a web service."""

    def __init__(self, client):
        self.client, self.cache, self.renderings = client, NearCache(client, "pages"), 0

    def page(self, name):
        """Returns a page, usually without any request."""
        source = self.cache.get(b"source/" + name)
        if source is None:
            return None
        key = b"html/%s/%d" % (name, source.version)
        if result := self.cache.get(key):
            return result.value
        html = self.render(source.value)
        self.client.put(key, html, "pages", RESULT_TTL_MS)
        self.cache.forget(key)
        return html

    def render(self, source):
        """The slow function."""
        self.renderings += 1
        time.sleep(0.2)
        return b"<p>%s</p>" % source


def main():
    editor, site = Client(sys.argv[1:]), Site(Client(sys.argv[1:]))
    editor.put(b"source/home", b"Hello", "pages")
    while site.cache.hits < 100:
        assert site.page(b"home") == b"<p>Hello</p>"
        time.sleep(0.002)

    # The editor does not need to know who caches the page.
    editor.put(b"source/home", b"Goodbye", "pages")
    time.sleep(BOUND)
    assert site.page(b"home") == b"<p>Goodbye</p>"
    site.cache.close()
    print(f"ok: 2 versions, {site.renderings} renderings")


if __name__ == "__main__":
    main()
