"""The overlay returns all applied changes: current ones, those being committed, and those on disk."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay
from tests import state_machines
from tests.storage.data_folders import save


class Store:
    """An overlay on a database."""

    def __init__(self, folder: Path) -> None:
        self.database = Database(folder)
        self.overlay = Overlay(self.database)

    def commit(self) -> None:
        save(self.database, self.overlay.begin_flush().items())
        self.overlay.end_flush()

    def close(self) -> None:
        self.overlay.close()
        self.database.close()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = Store(tmp_path)
    yield store
    store.close()


@pytest.fixture
def overlay(store: Store) -> Overlay:
    """On disk: a and b. Being committed: b changed, c and d new. Current: d deleted, e new."""
    overlay = store.overlay
    for key in (b"a", b"b"):
        overlay.put(key, b"disk")
    store.commit()
    for key in (b"b", b"c", b"d"):
        overlay.put(key, b"flight")
    overlay.begin_flush()
    overlay.delete(b"d")
    overlay.put(b"e", b"current")
    return overlay


SEEN = [(b"a", b"disk"), (b"b", b"flight"), (b"c", b"flight"), (b"e", b"current")]


def test_reads_all_layers(overlay: Overlay) -> None:
    assert [overlay.get(key) for key in (b"a", b"b", b"c", b"d", b"e", b"f")] == [
        b"disk",
        b"flight",
        b"flight",
        None,
        b"current",
        None,
    ]
    assert list(overlay.scan(b"a", b"z")) == SEEN
    assert list(overlay.scan(b"a", b"z", reverse=True)) == SEEN[::-1]
    assert list(overlay.scan(b"b", b"e")) == SEEN[1:3]
    assert list(overlay.scan(b"b", b"e", reverse=True)) == SEEN[2:0:-1]


def test_a_scan_sees_changes_ahead_of_it(overlay: Overlay) -> None:
    items = overlay.scan(b"a", b"z")
    assert next(items) == SEEN[0]
    overlay.delete(b"b")
    overlay.put(b"c", b"changed")
    overlay.put(b"aa", b"new")
    overlay.put(b"0", b"behind")
    assert list(items) == [(b"aa", b"new"), (b"c", b"changed"), (b"e", b"current")]


def test_a_scan_goes_on_over_a_commit(store: Store) -> None:
    for key in (b"a", b"b", b"c"):
        store.overlay.put(key, b"1")
    items = store.overlay.scan(b"a", b"z")
    assert next(items) == (b"a", b"1")
    store.commit()
    assert list(items) == [(b"b", b"1"), (b"c", b"1")]


def test_take_gives_the_changes(overlay: Overlay) -> None:
    overlay.end_flush()
    overlay.put(b"0", b"")
    assert overlay.pending_bytes == len(b"d") + len(b"ecurrent") + len(b"0")
    assert overlay.begin_flush() == {b"0": b"", b"d": None, b"e": b"current"}
    assert overlay.pending_bytes == 0


def test_searches_skip_deleted_keys_only_once(store: Store) -> None:
    """Searches must not skip all deleted keys each time.

    Ten times the deletions may cost about ten times the steps, not a hundred times.
    """

    def steps_to_drain(prefix: bytes, count: int) -> int:
        for number in range(count):
            store.overlay.put(prefix + b"%05d" % number, b"")
        store.commit()
        steps = 0
        below = store.overlay._committed.first

        class Counting:
            @staticmethod
            def first(low: bytes, high: bytes) -> bytes | None:
                nonlocal steps
                steps += 1
                return below(low, high)

        committed, store.overlay._committed = store.overlay._committed, Counting()  # type: ignore[assignment]
        while (key := next(store.overlay.keys(prefix, prefix + b"z"), None)) is not None:
            store.overlay.delete(key)
        store.overlay._committed = committed
        return steps

    assert steps_to_drain(b"b", 500) <= 11 * steps_to_drain(b"a", 50)


@pytest.mark.parametrize("reverse", [False, True])
def test_searches_from_many_places_skip_deleted_keys_only_once(store: Store, reverse: bool) -> None:
    overlay, count = store.overlay, 500
    found = [b"%05d" % number for number in range(count)]
    for key in found:
        overlay.put(key, b"")
    store.commit()
    for key in found:
        overlay.delete(key)
    committed, steps = overlay._committed, 0

    class Counting:
        def __getattr__(self, name: str) -> Any:
            nonlocal steps
            steps += 1
            return getattr(committed, name)

    overlay._committed = Counting()  # type: ignore[assignment]
    for key in found:
        low, high = (b"", key) if reverse else (key, b"z")
        assert not list(overlay.scan(low, high, reverse=reverse))
    overlay._committed = committed
    assert steps <= 3 * count


@pytest.mark.parametrize("reverse", [False, True])
def test_searches_skip_deleted_keys_of_a_running_checkpoint_only_once(store: Store, reverse: bool) -> None:
    overlay, count, steps = store.overlay, 500, 0
    for number in range(count):
        overlay.put(b"%05d" % number, b"")
    overlay.begin_flush()

    class Counting(dict[bytes, bytes | None]):
        def __contains__(self, key: object) -> bool:
            nonlocal steps
            steps += 1
            return super().__contains__(key)

    overlay._changes = overlay._current.changes = Counting()
    while (key := next(overlay.keys(b"", b"z", reverse=reverse), None)) is not None:
        overlay.delete(key)
    assert len(overlay._changes) == count
    assert steps <= 3 * count


def test_a_search_for_keys_reads_no_large_value(store: Store) -> None:
    for key in (b"a", b"b"):
        store.overlay.put(key, bytes(100_000))
    store.commit()
    with store.database.begin_write() as txn:
        txn.put(b"b" + bytes(4), b"damaged!", db=store.database.old_log)  # its first part: reading it raises an error
    store.overlay._committed.renew()
    assert list(store.overlay.keys(b"a", b"z")) == [b"a", b"b"]
    assert list(store.overlay.keys(b"a", b"z", reverse=True)) == [b"b", b"a"]


def test_a_key_written_again_is_found_by_a_later_search(store: Store) -> None:
    store.overlay.put(b"a", b"1")
    store.commit()
    store.overlay.delete(b"a")
    assert not list(store.overlay.scan(b"a", b"z"))
    store.overlay.put(b"a", b"2")
    store.commit()
    assert list(store.overlay.scan(b"a", b"z")) == [(b"a", b"2")]


KEYS = st.binary(
    min_size=1,
    max_size=2,
).map(lambda key: bytes(byte % 5 for byte in key))
VALUES = st.binary(max_size=3)


class OverlayIsADict(RuleBasedStateMachine):
    """The overlay reads like one dict, whatever is being committed."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.store = Store(Path(self.folder.name))
        self.expected: dict[bytes, bytes] = {}
        self.flight: dict[bytes, bytes | None] | None = None

    @rule(key=KEYS, value=VALUES)
    def put(self, key: bytes, value: bytes) -> None:
        self.store.overlay.put(key, value)
        self.expected[key] = value

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        self.store.overlay.delete(key)
        self.expected.pop(key, None)

    @precondition(lambda self: self.flight is None)
    @rule()
    def take(self) -> None:
        self.flight = self.store.overlay.begin_flush()
        assert self.store.overlay.pending_bytes == 0

    @precondition(lambda self: self.flight is not None)
    @rule()
    def land(self) -> None:
        assert self.flight is not None
        save(self.store.database, self.flight.items())
        self.store.overlay.end_flush()
        self.flight = None

    @rule(low=KEYS, high=KEYS, reverse=st.booleans())
    def scan(self, low: bytes, high: bytes, reverse: bool) -> None:
        expected = sorted(item for item in self.expected.items() if low <= item[0] < high)
        expected = expected[::-1] if reverse else expected
        assert list(self.store.overlay.scan(low, high, reverse=reverse)) == expected
        assert list(self.store.overlay.keys(low, high, reverse=reverse)) == [key for key, _ in expected]

    @rule(key=KEYS)
    def get(self, key: bytes) -> None:
        assert self.store.overlay.get(key) == self.expected.get(key)

    @invariant()
    def first_and_last_are_right(self) -> None:
        low, high = b"\1", b"\4"
        inside = sorted(item for item in self.expected.items() if low <= item[0] < high)
        assert next(self.store.overlay.scan(low, high), None) == (inside[0] if inside else None)
        assert next(self.store.overlay.scan(low, high, reverse=True), None) == (inside[-1] if inside else None)

    def teardown(self) -> None:
        self.store.close()
        self.folder.cleanup()


@pytest.mark.slow
def test_the_overlay_equals_a_dict() -> None:
    state_machines.run(OverlayIsADict, examples=60, steps=60)
