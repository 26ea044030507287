"""Kills and stalls the mover of examples/residency.py before each of its calls."""

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from conftest import Server
from coracle_kv import Client, Entry, Put, Transaction
from coracle_kv.testing import MemoryCluster
from examples import residency
from examples.residency import Home, MovingError, Users
from programs import DEADLINE_SECONDS, until

FIRST = Home(0, "eu")


class Killed(Exception):
    """Ends a mover."""


def kill() -> None:
    raise Killed


class Hooked:
    """A client that runs a hook before each call, and before each page of a scan."""

    def __init__(self, client: Client, hook: Callable[[], None]) -> None:
        self.client, self.hook = client, hook

    def __getattr__(self, name: str) -> Any:
        self.hook()
        return getattr(self.client, name)

    def scan_pages(self, **options: Any) -> Iterator[Any]:
        self.hook()
        for page in self.client.scan_pages(**options):
            yield page
            self.hook()


class Account:
    """A new user in `eu`, and the writes that were acknowledged to it."""

    ids = itertools.count()

    def __init__(self, users: Users) -> None:
        self.users, self.id, self.data = users, f"u{next(self.ids)}", dict[str, str]()
        assert users.register(self.id, f"name of {self.id}", "eu")
        self.write()
        self.write()

    def write(self) -> None:
        """Adds a key and overwrites another, unless the user is moving."""
        count = str(len(self.data))
        changes = {f"key{count}": count, "last": count}

        def change(tx: Transaction, prefix: str) -> None:
            last = tx.get(prefix + "last")
            assert (last.text if last else None) == self.data.get("last")
            for key, value in changes.items():
                tx.put(prefix + key, value)

        with contextlib.suppress(MovingError):
            self.users.transact(self.id, change)
            self.data |= changes

    def move(self, old: Home, to: str, at: int = -1, event: Callable[[], None] = kill) -> bool:
        """Moves, with a write before each call. Returns whether call `at` had its event."""
        calls = itertools.count()

        def hook() -> None:
            if next(calls) == at:
                event()
            self.write()

        def erase(region: str, prefix: str) -> None:
            hook()
            self.users.erase(region, prefix)

        directory: Any = Hooked(self.users.directory, hook)
        regions: Any = {name: Hooked(kv, hook) for name, kv in self.users.regions.items()}
        with contextlib.suppress(Killed):
            Users(directory, regions, erase).move(self.id, old, to)
        return 0 <= at < next(calls)

    def expect(self, home: Home) -> None:
        """Checks that the home serves and has every write, and that no other data remains."""
        assert self.users.find(self.id) == home
        last = self.users.get(self.id, "last")
        assert last and last.text == self.data["last"]
        for region, kv in self.users.regions.items():
            found = {item.key: item.text for item in kv.scan(prefix=f"{self.id}/")}
            marker = found.pop(f"{self.id}/home", "left")
            if region == home.region:
                assert found == {home.prefix(self.id) + k: v for k, v in self.data.items()}
            else:
                assert not found and marker.startswith("left"), (region, marker)


@pytest.fixture
def users() -> Iterator[Users]:
    """Three regions and a directory, in four clusters."""
    with contextlib.ExitStack() as stack:
        regions = {}
        for region in ["eu", "us", "asia"]:
            cluster = stack.enter_context(MemoryCluster())
            cluster.create_keyspace("users", "delimiter:/")
            regions[region] = cluster.client(keyspace="users", timeout=DEADLINE_SECONDS)
        directory = stack.enter_context(MemoryCluster()).client(timeout=DEADLINE_SECONDS)
        yield Users(directory, regions, lambda at, keys: regions[at].delete_range(prefix=keys), 0)


def each_call(attempt: Callable[[int], bool]) -> None:
    """Tries call 0, 1 and so on, until a move ends before that call."""
    assert next(call for call in itertools.count() if not attempt(call)) >= 12


def test_a_name_has_one_owner(users: Users) -> None:
    assert users.register("a", "ada", "eu") and not users.register("b", "ada", "us")
    assert (users.named("ada"), users.named("grace")) == ("a", None)
    with pytest.raises(LookupError):
        users.get("b", "key")
    with pytest.raises(ValueError, match="letters and digits"):
        users.register("a/000000", "grace", "eu")
    users.move("a", FIRST, "us")
    assert users.register("a", "ada", "eu")
    assert [item.text for item in users.regions["eu"].scan()] == ["left 1 us"]


def test_a_killed_registration_can_be_repeated(users: Users) -> None:
    dead: Any = {"eu": Hooked(users.regions["eu"], kill)}
    with pytest.raises(Killed):
        dataclasses.replace(users, regions=dead).register("a", "ada", "eu")
    with pytest.raises(LookupError, match="repeat register"):
        users.move("a", FIRST, "us")
    assert users.register("a", "ada", "us")
    assert users.find("a") == FIRST and users.get("a", "key") is None


def test_a_move_needs_another_known_region(users: Users) -> None:
    account = Account(users)
    for region in ["eu", "mars"]:
        with pytest.raises(ValueError, match="other than eu"):
            users.move(account.id, FIRST, region)
    account.expect(FIRST)


def test_a_stale_directory_costs_a_retry(users: Users) -> None:
    class Stale(Hooked):
        def get(self, key: str, consistency: str | None = None) -> Entry | None:
            return Entry(b"0 eu", 1) if consistency == "any" else self.client.get(key)

    stale: Any = Stale(users.directory, lambda: None)
    account = Account(dataclasses.replace(users, directory=stale))
    for region in ["us", "eu"]:
        home = users.move(account.id, users.find(account.id), region)
        keys = len(account.data)
        account.write()
        assert len(account.data) == keys + 1
        account.expect(home)


def test_a_write_that_a_move_overtakes_lands_in_the_new_home(users: Users) -> None:
    account = Account(users)

    def overtaken(tx: Transaction, prefix: str) -> None:
        users.move(account.id, FIRST, "us")
        tx.put(prefix + "late", "yes")

    users.transact(account.id, overtaken)
    account.data["late"] = "yes"
    account.expect(Home(1, "us"))


def test_a_killed_move_can_be_repeated(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(residency, "BATCH_KEYS", 2)

    def attempt(call: int) -> bool:
        account = Account(users)
        was_killed = account.move(FIRST, "us", call)
        account.move(FIRST, "us")
        account.expect(Home(1, "us"))
        account.move(Home(1, "us"), "eu", call)
        account.move(Home(1, "us"), "eu")
        account.expect(Home(2, "eu"))
        return was_killed

    each_call(attempt)


@pytest.mark.parametrize(
    ("route", "stalled"), [("eu-us", 0), ("eu-us-eu", 0), ("eu-us-eu", 1), ("eu-us-eu-us", 0)]
)
@pytest.mark.parametrize("killed_at", [-1, 4, 7, 9, 11])
def test_a_stalled_mover_does_no_harm(
    users: Users, route: str, stalled: int, killed_at: int
) -> None:
    """Others move the user meanwhile. It wakes up after their last move, or in the midst of it."""
    homes = list(itertools.starmap(Home, enumerate(route.split("-"))))
    moves = [(old, new.region) for old, new in itertools.pairwise(homes)]

    def attempt(call: int) -> bool:
        account = Account(users)

        def overtake() -> None:
            for move in moves[stalled:]:
                account.move(*move, killed_at if move == moves[-1] else -1)

        for move in moves[:stalled]:
            users.move(account.id, *move)
        if not account.move(*moves[stalled], call, overtake):
            return False
        if killed_at >= 0:
            account.move(*moves[-1])
        account.expect(homes[-1])
        return True

    each_call(attempt)


def test_rival_movers_agree_on_one_region(users: Users) -> None:
    def attempt(call: int) -> bool:
        account = Account(users)
        was_killed = account.move(FIRST, "us", call)
        home = users.move(account.id, FIRST, "asia")
        assert home == users.move(account.id, FIRST, "us") == Home(1, "us" if call else "asia")
        account.expect(home)
        return was_killed

    each_call(attempt)


def test_a_large_user_moves_between_real_keyspaces(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [program] = server.command()
    (tmp_path / "coracle").symlink_to(program)
    env = server.environment() | {"PATH": str(tmp_path), "CORACLE_PROGRAM": program}
    for name in os.environ.keys() - env.keys():
        monkeypatch.delenv(name)
    for name, text in env.items():
        monkeypatch.setenv(name, text)

    def erase(region: str, prefix: str) -> None:
        residency.erase_by_command(server.seeds, f"users-{region}", prefix)

    with Client(server.seeds, timeout=DEADLINE_SECONDS) as kv, ThreadPoolExecutor() as pool:
        kv.create_keyspace("directory")
        for region in ["eu", "us"]:
            kv.create_keyspace(f"users-{region}", entity="delimiter:/")
        regions = {region: kv.keyspace(f"users-{region}") for region in ["eu", "us"]}
        users = Users(kv.keyspace("directory"), regions, erase, DEADLINE_SECONDS)
        account, moved = Account(users), Event()
        # More keys, and more bytes, than one batch takes.
        bulk = {f"small{n}": "v" for n in range(2100)}
        bulk |= {f"big{n}": "v" * (1 << 20) for n in range(5)}
        regions["eu"].pipeline(Put(FIRST.prefix(account.id) + k, v) for k, v in bulk.items())
        users.put(account.id, "session", "open", ttl=3600)
        account.data |= bulk | {"session": "open"}
        before, keys = users.get(account.id, "session"), len(account.data)

        def write() -> None:
            while not moved.is_set():
                account.write()
            account.write()

        writer = pool.submit(write)
        try:
            until(lambda: len(account.data) > keys or writer.done())
            assert users.move(account.id, FIRST, "us") == Home(1, "us")
        finally:
            moved.set()
        writer.result()
        account.expect(Home(1, "us"))
        after, lasting = users.get(account.id, "session"), users.get(account.id, "last")
    assert before and before.expires_at_ms and after and after.expires_at_ms
    assert abs(after.expires_at_ms - before.expires_at_ms) < DEADLINE_SECONDS * 1000
    assert lasting and lasting.expires_at_ms is None
    assert "users-eu" in server.run("erase", "--list").stdout
