"""Tests how the live set handles pins that arrive between walks, and walks that fail or miss pins."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, DAG_PB, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta.pins import Pin
from p2pfs.core.protocol import wire
from p2pfs.core.repair.audit import Live
from p2pfs.node.repair import live_set, mark
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.live_set import LiveSet, LiveSetUpdate
from p2pfs.node.repair.mark import Marker
from p2pfs.node.transfer.buffers import BufferPool
from tests.green.world import contents_of


class Here:
    """A fake local store and catalog that run jobs inline."""

    def __init__(self) -> None:
        self.catalog = self
        self.live: list[Pin] = []
        self.quarantined: Path | None = None
        self.is_damaged = False

    def run(self, job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    def pins(self, after: Pin | None, limit: int) -> list[Pin]:
        return [] if after else self.live

    def removed_since(self, ms: int, after: Pin | None, limit: int) -> list[Pin]:
        return []

    def check(self) -> None:
        if self.is_damaged:
            self.quarantined, self.is_damaged = Path("quarantine/catalog.sqlite.1"), False


class Lacking:
    """A fake local store and fetcher that have no blocks."""

    def __init__(self) -> None:
        self.store = self

    def run(self, job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    def read(self, block: bytes, view: memoryview) -> int:
        raise errors.NotFound("not here")

    def branch(self, cid: CID) -> bytes:
        raise errors.NotFound("nowhere")


def pin(number: int) -> Pin:
    return Pin(CID(RAW, multihash(SHA2_256, b"%d" % number)), "", 1, None, 1, 1, 1, number, "n", False)


@pytest.mark.parametrize("batches", [[3], [2, 1], [1, 2], [2, 1, 1]])
def test_pins_that_are_too_many_to_be_noted_take_a_walk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batches: list[int]
) -> None:
    monkeypatch.setattr(live_set, "MAX_NEW_PINS", 2)
    here, heard = cast(Any, Here()), list[LiveSetUpdate]()
    known = LiveSet(here, here, contents_of(here), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    known.walk(0, AuditReport(), lambda done: None)
    pins = [pin(number) for number in range(sum(batches))]
    for size in batches:
        known.note(pins[len(here.live) : len(here.live) + size])
        here.live = pins[: len(here.live) + size]
    # A live set that is missing these pins must never permit collection, even on a second call.
    assert not known.enter_recent(heard.append)
    assert not known.enter_recent(heard.append)
    assert heard == []
    known.walk(0, AuditReport(), lambda done: None)
    assert known.enter_recent(heard.append)
    assert known.inventory is not None
    wanted = {block for part in range(256) for block in known.inventory.bucket(part)}
    assert wanted == {one.cid.multihash for one in pins}


def test_a_walk_that_failed_does_not_cost_the_next_one_its_inventory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_set, "INVENTORY_BYTES", 1)
    here = cast(Any, Here())
    here.live = [pin(number) for number in range(3)]
    known = LiveSet(here, here, contents_of(here), BufferPool("test", wire.MAX_BLOCK), tmp_path)

    def fail(done: int) -> None:
        raise errors.Busy("in the middle")

    for progress in (lambda done: None, fail, lambda done: None):
        with contextlib.suppress(errors.Busy):
            known.walk(0, AuditReport(), progress)
        assert known.inventory is not None
        wanted = {block for part in range(256) for block in known.inventory.bucket(part)}
        assert wanted == {one.cid.multihash for one in here.live}


@pytest.mark.parametrize("memory_bytes", [live_set.INVENTORY_BYTES, 1])
def test_pins_that_came_are_entered_slice_by_slice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_bytes: int
) -> None:
    """The blocks of a single pin may not fit into memory."""
    monkeypatch.setattr(live_set, "INVENTORY_BYTES", memory_bytes)
    monkeypatch.setattr(live_set, "SLICE", 100)
    here, heard = cast(Any, Here()), list[LiveSetUpdate]()
    known = LiveSet(here, here, contents_of(here), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    known.walk(0, AuditReport(), lambda done: None)
    assert known.note([pin(1)])
    assert known.enter_recent(heard.append)
    assert [list(news.new) for news in heard] == [[pin(1).cid.multihash]]
    assert known.note([pin(number) for number in range(1000)])
    assert known.enter_recent(heard.append)
    assert len(heard) > 10
    assert all(len(news.new) <= 100 for news in heard)
    told = [block for news in heard for block in news.new]
    assert sorted(told) == sorted(pin(number).cid.multihash for number in range(1000))
    assert known.note([pin(2)._replace(replicas=2)])
    assert known.enter_recent(heard.append)
    assert heard[-1] == LiveSetUpdate({}, True)
    assert known.inventory is not None
    assert {live.copies for part in range(256) for live in known.inventory.bucket(part).values()} == {1, 2}
    assert [path.name for path in tmp_path.iterdir() if path.name == "inventory-recent"] == []


def test_what_a_walk_remembers_of_branches_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mark, "MAX_VISITED", 3)
    found: list[Live] = []
    walk = Marker(cast(Any, Lacking()), cast(Any, Lacking()), memoryview(bytearray(1)), found.extend)
    for number in range(20):
        walk.mark([pin(number)._replace(cid=CID(DAG_PB, pin(number).cid.multihash))])
        assert len(walk._walked) <= 4
    assert len(walk.unreadable) == len({live.block for live in found}) == 20


def test_what_a_damaged_catalog_hid_from_the_walk_takes_another_one(tmp_path: Path) -> None:
    here = Here()
    known = LiveSet(cast(Any, here), cast(Any, here), contents_of(here), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    here.is_damaged = True
    known.walk(0, AuditReport(), lambda done: None)
    assert not known.saw_all()
    assert not known.saw_all()
    known.walk(0, AuditReport(), lambda done: None)
    assert known.saw_all()
