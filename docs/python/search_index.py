#!/usr/bin/env python3
"""Keeps a search index in step with a keyspace, and rebuilds it from a snapshot when it must.

    coracle keyspace create articles
    python search_index.py HOST:PORT...

The indexer collects changes, and applies them when a resolved version covers them. The index then
equals a scan at that version, so a process that saves both can resume there.
"""

import collections
import sys

from coracle_client import Client, Failure
from coracle_feed import Watch, scan, snapshot

KEYSPACE = "articles"
# Articles per request of a rebuild, which must end within the keyspace's history.
PAGE = 1_000


class Index:
    """An inverted index. A service saves it, with its version, in one atomic write."""

    def __init__(self, version):
        self.version, self.articles, self.words = version, {}, collections.defaultdict(set)

    def apply(self, key, entry):
        if old := self.articles.pop(key, None):
            for word in set(old.value.lower().split()):
                self.words[word].remove(key)
                if not self.words[word]:
                    del self.words[word]
        if entry is not None:
            self.articles[key] = entry
            for word in entry.value.lower().split():
                self.words[word].add(key)

    def search(self, word):
        # Expiry is no change, so the reader checks it. A version begins with milliseconds.
        now_ms, keys = self.version >> 16, self.words.get(word, ())
        return sorted(key for key in keys if not 0 < self.articles[key].expires_at_ms <= now_ms)


def build(client):
    """Returns a new index of one snapshot."""
    index, start = Index(snapshot(client)), b""
    while items := scan(client, index.version, keyspace=KEYSPACE, start=start, limit=PAGE):
        for item in items:
            index.apply(item.key, item.entry)
        start = items[-1].key + b"\0"
    print(f"built from a snapshot: {len(index.articles)} articles")
    return index


def follow(client, index):
    """Yields the index at each resolved version, for ever. A rebuild yields a new one."""
    while True:
        # Changes above the index's version. One that comes again replaces itself.
        pending = {}
        try:
            with Watch(client, keyspace=KEYSPACE, after_version=index.version) as watch:
                while response := watch.next():
                    for change in response.changes:
                        entry = change.entry if change.HasField("entry") else None
                        pending[change.version, change.key] = entry
                    index.version = response.resolved_version
                    for version, key in sorted(it for it in pending if it[0] <= index.version):
                        index.apply(key, pending.pop((version, key)))
                    yield index
        except Failure as failure:
            # The history no longer reaches back to the index's version.
            if failure.reason != "VERSION_GONE":
                raise
            index = build(client)


def reach(indexes, version):
    """Advances until the index includes the write with this version."""
    return next(index for index in indexes if index.version >= version)


def main():
    client = Client(sys.argv[1:])
    client.put(b"boats", b"A coracle is a round boat", KEYSPACE)
    client.put(b"rivers", b"The Severn is a river", KEYSPACE)
    indexes = follow(client, build(client))
    index = reach(indexes, client.put(b"rivers", b"A boat on the Severn", KEYSPACE))
    assert (index.search(b"boat"), index.search(b"river")) == ([b"boats", b"rivers"], [])

    # The process restarts, and receives what it has missed.
    indexes.close()
    client.delete(b"boats", KEYSPACE)
    indexes = follow(client, index)
    index = reach(indexes, snapshot(client))
    assert index.search(b"boat") == [b"rivers"]

    # An index that was saved a day ago lies beyond the history.
    indexes.close()
    indexes = follow(client, Index(index.version - (86_400_000 << 16)))
    assert reach(indexes, snapshot(client)).search(b"boat") == [b"rivers"]
    indexes.close()
    print("ok: followed, resumed and rebuilt")


if __name__ == "__main__":
    main()
