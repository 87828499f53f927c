"""Tests how a new node loads a snapshot of the catalog, with the real handlers and catalogs of `history.py`."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta import hlc
from p2pfs.core.meta.pins import Pin
from p2pfs.core.swim.member import Member
from p2pfs.node.meta import anti_entropy, catalog_snapshot
from p2pfs.store.meta.catalog_dump import read_snapshot
from tests.green.handlers.history import DAY_S, START_MS, FakeSession, History, SimConnection, SimPeer

NEW = "n2"
PINS = [
    Pin(
        CID(RAW, multihash(SHA2_256, b"%d" % (number % 7))), "aé\U0001f600\uffff"[number % 4] + str(number), number,
        None, 1, 1, 1, hlc.stamp_of(START_MS) - number, "n0", removed=number % 5 == 0,
        expires=START_MS + 10**12 if number % 5 == 1 else None,
    )
    for number in range(50)
]


class World(History):
    """Two nodes that have PINS, and an empty one. A page has ten records."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 3, 1)
        self.requests: Counter[str] = Counter()
        self.on_response: Callable[[str, FakeSession], None] = lambda verb, response: None
        for id in ("n0", "n1"):
            self.nodes[id].merge(PINS)

    def sync(self, one: str = NEW, other: str = "n0", may_skip: bool = False) -> str:
        peer = SimPeer(self, one, Member(other, other, ()))
        return self.anti_entropy[one]._try_sync(cast(Any, peer), may_skip=may_skip)

    def fail_from_page(self, number: int) -> None:
        def fail(verb: str, response: FakeSession) -> None:
            if verb == "CATALOG" and self.requests[verb] >= number:
                raise errors.Unreachable("it is gone")

        self.on_response = fail

    @property
    def loaded(self) -> int:
        return sum(self.nodes[NEW].catalog.counts())

    @property
    def has_watermark(self) -> bool:
        return bool(self.anti_entropy[NEW].watermarks.snapshot())

    def assert_in_sync(self) -> None:
        new, old = self.nodes[NEW].catalog, self.nodes["n0"].catalog
        assert new.records_after(None, 1000) == old.records_after(None, 1000)
        assert (new.digests().buckets, new.counts()) == (old.digests().buckets, old.counts())
        assert list(new.check()) and self.has_watermark


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(catalog_snapshot, "MIN_RECORDS", 10)
    monkeypatch.setattr(catalog_snapshot, "PAGE_RECORDS", 10)
    monkeypatch.setattr(catalog_snapshot, "PAGE_S", 600.0)
    world, stream = World(tmp_path), SimConnection.stream

    def observed(connection: SimConnection, verb: str, *args: int, body: bytes = b"") -> FakeSession:
        world.requests[verb] += 1
        response = stream(connection, verb, *args, body=body)
        world.on_response(verb, response)
        return response

    monkeypatch.setattr(SimConnection, "stream", observed)
    yield world
    world.close()


def test_new_node_loads_a_snapshot(world: World) -> None:
    announced: list[Pin] = []
    world.nodes[NEW].on_change = announced.extend
    assert world.sync() == ""
    world.assert_in_sync()
    assert (world.requests["CATALOG"], world.requests["BUCKET"]) == (6, 0)
    assert set(announced) == set(read_snapshot(world.folder / NEW / "catalog.jsonl", pytest.fail)) == set(PINS)
    assert world.nodes[NEW].stamp() > PINS[0].stamp


def test_pages_are_limited_in_bytes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.node.handlers.peers.catalog.BATCH", 5)
    monkeypatch.setattr(catalog_snapshot, "PAGE_BYTES", 1)
    assert world.sync() == ""
    assert (world.requests["CATALOG"], world.requests["BUCKET"]) == (11, 0)


def test_newer_records_win_and_changes_during_the_load_follow(world: World) -> None:
    removed = PINS[2]._replace(removed=True, stamp=PINS[2].stamp + 1)
    world.nodes[NEW].merge([removed, PINS[3]._replace(stamp=1), PINS[4]])
    first = world.nodes["n0"].catalog.records_after(None, 1)[0]._replace(name="")

    def store(verb: str, response: FakeSession) -> None:
        if verb == "CATALOG":
            world.nodes["n0"].merge([first])

    world.on_response = store
    assert world.sync() == ""
    world.assert_in_sync()
    assert [world.nodes[NEW].catalog.record(pin.key) for pin in (removed, PINS[3], first)] == [removed, PINS[3], first]


def test_another_peer_continues_after_a_failure(world: World) -> None:
    world.fail_from_page(4)
    assert world.sync() and world.loaded == 30 and not world.has_watermark
    world.fail_from_page(100)
    assert world.sync(other="n1") == ""
    world.assert_in_sync()
    assert (world.requests["CATALOG"], world.requests["BUCKET"]) == (7, 0)


@pytest.mark.parametrize("pages", [1, 4])
def test_crash_in_the_middle(world: World, pages: int) -> None:
    world.fail_from_page(pages + 1)
    assert world.sync()
    world.restart(NEW, "kill")
    assert world.loaded == 10 * pages and not world.has_watermark
    world.fail_from_page(100)
    assert world.sync() == ""
    world.assert_in_sync()


@pytest.mark.parametrize("fault", ["repeats", "too many", "invalid", "ends early"])
def test_anti_entropy_replaces_a_faulty_snapshot(world: World, fault: str) -> None:
    rows = {"repeats": PINS[:1], "too many": PINS[:11], "invalid": [PINS[0]._replace(replicas=0)], "ends early": []}

    def replace(verb: str, response: FakeSession) -> None:
        if verb == "CATALOG":
            response.parts = [json.dumps([pin.to_wire() for pin in rows[fault]]).encode()]

    world.on_response = replace
    for _ in range(0 if fault == "ends early" else catalog_snapshot.MAX_FAILURES):
        assert world.sync() and not world.has_watermark
    assert world.sync() == ""
    world.assert_in_sync()


def test_older_peer_is_not_asked(world: World) -> None:
    def as_older(verb: str, response: FakeSession) -> None:
        if verb == "PIN":
            response.result = json.dumps({"changed": 0, "seen": {}}).encode()

    world.on_response = as_older
    assert world.sync() == ""
    world.assert_in_sync()
    assert not world.requests["CATALOG"]


def test_catalog_that_has_purged_loads_no_snapshot(world: World) -> None:
    world.nodes[NEW].catalog.purge(START_MS - DAY_S * 1000)
    assert world.sync() == ""
    assert world.loaded == len(PINS) and not world.requests["CATALOG"]


def test_full_catalog_ends_the_load(world: World) -> None:
    world.nodes[NEW].catalog.max_records = 15
    assert "full" in world.sync()
    assert (world.loaded, world.requests["CATALOG"], world.has_watermark) == (15, 2, False)


def test_only_periodic_syncs_leave_a_new_node_to_its_snapshot(world: World) -> None:
    assert world.sync("n0", NEW, may_skip=True) == ""
    assert world.loaded == 0 and world.anti_entropy["n0"].watermarks.direct_ms(NEW) == 0
    assert world.sync("n0", NEW) == ""
    assert world.loaded == len(PINS)


def test_concurrent_syncs_load_one_snapshot(world: World) -> None:
    world.on_response = lambda verb, response: green.sleep(0)
    assert world.anti_entropy[NEW].sync_all() == {}
    assert (world.requests["CATALOG"], world.requests["BUCKET"]) == (6, 0)


def test_load_outlasts_the_time_limit_of_a_sync(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(anti_entropy, "COMPARE_S", -1.0)
        for _ in range(catalog_snapshot.MAX_FAILURES):
            assert "still loading" in world.sync()
    assert world.anti_entropy[NEW]._scheduled == {"n0"} and not world.has_watermark
    assert world.sync() == "" and not world.requests["BUCKET"]
