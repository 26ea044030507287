"""Keeps each user's data in one region, and moves it to another. See docs/regions.md.

    directory        name/NAME    ID
                     home/ID      N REGION, where N counts the user's moves
    each region      ID/home      the marker: here N, leaving N TO, left N TO, or arriving N
                     ID/N/KEY     the user's data

The regions' keyspaces need the entity rule `delimiter:/`. No call writes to two keyspaces, so they
may be in different rings of one cluster, or in separate clusters. Two rules make a mover harmless,
however late it wakes up:

- A marker is never deleted, and never has the same value twice. Late writes fail their conditions.
- Erasing takes no condition, so the data's prefix has N in it. A user who returns gets a new one.
"""

import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from coracle_kv import Check, Client, Consistency, Data, Entry, Operation, Put, Transaction

T = TypeVar("T")

# A batch has at most 1,000 operations, and one of them checks the marker.
BATCH_KEYS = 999


class MovingError(Exception):
    """The user's move or registration has not ended. Nothing was written."""


class Home(NamedTuple):
    """A user's region after `number` moves."""

    number: int
    region: str

    def text(self) -> str:
        return f"{self.number} {self.region}"

    def prefix(self, user: str) -> str:
        # The fixed width keeps a key that fits the limit from outgrowing it.
        return f"{user}/{self.number:06}/"


def erase_by_command(endpoints: str, keyspace: str, prefix: str) -> None:
    """Runs `coracle erase`, which also keeps a restore from bringing the keys back."""
    flags = [f"--endpoints={endpoints}", f"--prefix={prefix}", "--yes"]
    subprocess.run(["coracle", "erase", keyspace, *flags], check=True)


@dataclass
class Users:
    """The users of all regions. The clients must keep the default consistency."""

    directory: Client
    regions: Mapping[str, Client]
    erase: Callable[[str, str], object]
    """Erases in a region, its first argument, the keys with a prefix."""
    patience: float = 10.0
    """Seconds for which a read or write waits for a move."""

    def register(self, user: str, name: str, region: str) -> bool:
        """Returns whether the new id `user` has got the name. After a failure, repeat the call."""
        if not (user.isascii() and user.isalnum()) or region not in self.regions:
            raise ValueError(f"pass an id of letters and digits, and one of {list(self.regions)}")
        first = Put(f"home/{user}", Home(0, region).text(), if_absent=True)
        self.directory.batch([Put(f"name/{name}", user, if_absent=True), first])
        if self.named(name) != user:
            return False
        # An earlier attempt may have chosen another region. After a move, the marker exists.
        self.regions[self.find(user).region].put(f"{user}/home", "here 0", if_absent=True)
        return True

    def named(self, name: str) -> str | None:
        """Returns the id of the user who has a name."""
        entry = self.directory.get(f"name/{name}")
        return entry.text if entry else None

    def find(self, user: str, consistency: Consistency = "linearizable") -> Home:
        """Returns a user's home according to the directory."""
        key = f"home/{user}"
        entry = self.directory.get(key, consistency=consistency) or self.directory.get(key)
        if entry is None:
            raise LookupError(f"the directory has no user {user}: register the user first")
        number, region = entry.text.split(maxsplit=1)
        return Home(int(number), region)

    def transact(self, user: str, function: Callable[[Transaction, str], T]) -> T:
        """Runs a transaction at the user's home. The function also gets the prefix of its keys."""
        home, deadline = self.find(user, "any"), time.monotonic() + self.patience

        def guarded(tx: Transaction) -> T:
            # The commit checks this read, so no write lands after a mover has changed the marker.
            marker = tx.get(f"{user}/home")
            if marker is None or marker.text != f"here {home.number}":
                raise MovingError(f"{user} is not in {home.region}: repeat its move or register")
            return function(tx, home.prefix(user))

        while True:
            try:
                return self.regions[home.region].transact(guarded)
            except MovingError:
                tried, home = home, self.find(user)
                if home == tried:
                    if time.monotonic() >= deadline:
                        raise
                    time.sleep(0.05)

    def get(self, user: str, key: str) -> Entry | None:
        return self.transact(user, lambda tx, prefix: tx.get(prefix + key))

    def put(self, user: str, key: str, value: Data, ttl: float | None = None) -> None:
        self.transact(user, lambda tx, prefix: tx.put(prefix + key, value, ttl=ttl))

    def move(self, user: str, old: Home, region: str) -> Home:
        """Moves a user away from `old`, a result of `find`, and returns the current home.

        Repeat the call with the same arguments until it returns. If a move from `old` to another
        region began first, it completes that one.
        """
        if region == old.region or region not in self.regions:
            raise ValueError(f"pass one of {list(self.regions)} other than {old.region}")
        source, key, number = self.regions[old.region], f"{user}/home", old.number + 1
        source.put(key, f"leaving {number} {region}", if_value=f"here {old.number}")
        marker = source.get(key)
        if marker is None or int(marker.text.split()[1]) < number:
            raise LookupError(f"{user} has never had {old}: repeat register, and then find")
        # A higher number means that the user has returned, and only the erasure may be missing.
        if int(marker.text.split()[1]) == number:
            state, _, region = marker.text.split(maxsplit=2)
            new = Home(number, region)
            if state == "leaving":
                self._copy(user, old, new)
                source.put(key, f"left {number} {region}", if_value=marker.value)
            self.regions[region].put(key, f"here {number}", if_value=f"arriving {number}")
            self.directory.put(f"home/{user}", new.text(), if_value=old.text())
        self.erase(old.region, old.prefix(user))
        return self.find(user)

    def _copy(self, user: str, old: Home, new: Home) -> None:
        """Copies all keys, unless another mover has done so and opened the new home."""
        source, target = self.regions[old.region], self.regions[new.region]
        key, arriving = f"{user}/home", f"arriving {new.number}"
        marker = target.get(key)
        if marker is None:
            target.put(key, arriving, if_absent=True)
        elif int(marker.text.split()[1]) < new.number:
            target.put(key, arriving, if_value=marker.value)
        # A page has about 1 MiB, well within the 4 MiB of a batch.
        for page in source.scan_pages(prefix=old.prefix(user)):
            for start in range(0, len(page.items), BATCH_KEYS):
                now_ms = source.server_time_ms()
                batch: list[Operation] = [Check(key, if_value=arriving)]
                for item in page.items[start : start + BATCH_KEYS]:
                    name = item.key_bytes.removeprefix(old.prefix(user).encode())
                    expiry_ms = item.expires_at_ms
                    ttl = None if expiry_ms is None else (expiry_ms - now_ms) / 1000
                    if ttl is None or ttl > 0:
                        batch.append(Put(new.prefix(user).encode() + name, item.value, ttl=ttl))
                if not target.batch(batch):
                    return
