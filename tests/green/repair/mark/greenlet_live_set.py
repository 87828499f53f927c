"""Tests how the live set handles pins that arrive between walks, and walks that fail or miss pins."""

import contextlib
import os
from pathlib import Path
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.formats.ipld.cid import CID, DAG_JSON, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.mark import live_set, mark, pin_queue
from p2pfs.repair.mark.live_set import LiveSet, LiveSetUpdate
from p2pfs.repair.mark.mark import Marker
from tests.green.repair.empty_roots import EmptyStore, FakeCatalog
from tests.green.world import gc_roots_of


def pin(number: int) -> Pin:
    return Pin(CID(RAW, multihash(SHA2_256, b"%d" % number)), "", 1, None, 1, 1, 1, number, "n", False)


@pytest.mark.parametrize("batches", [[3], [2, 1], [1, 2], [2, 1, 1]])
def test_too_many_new_pins_force_walk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batches: list[int]
) -> None:
    monkeypatch.setattr(pin_queue, "MAX_BUFFERED_PINS", 2)
    fake, updates = cast(Any, FakeCatalog()), list[LiveSetUpdate]()
    subject = LiveSet(fake, fake, gc_roots_of(fake), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    subject.walk(0, AuditReport(), lambda done: None)
    pins = [pin(number) for number in range(sum(batches))]
    for size in batches:
        subject.queue_pins(pins[len(fake.live) : len(fake.live) + size])
        fake.live = pins[: len(fake.live) + size]
    # A live set that is missing these pins must never permit collection, even on a second call.
    assert not subject.add_new_pins(updates.append)
    assert not subject.add_new_pins(updates.append)
    assert updates == []
    subject.walk(0, AuditReport(), lambda done: None)
    assert subject.add_new_pins(updates.append)
    assert subject.table is not None
    live_blocks = {block for part in range(256) for block in subject.table.partition(part)}
    assert live_blocks == {one.cid.multihash for one in pins}


def walk_while_pins_arrive(folder: Path, monkeypatch: pytest.MonkeyPatch, pins: list[Pin]) -> LiveSet:
    """Return a live set after a walk during which the pins arrived, five at a time. Ten fit into memory."""
    monkeypatch.setattr(live_set, "MAX_NEW_PINS", 10)
    monkeypatch.setattr(pin_queue, "MAX_BUFFERED_PINS", 10)
    monkeypatch.setattr(pin_queue, "CHUNK_PINS", 4)
    fake = cast(Any, FakeCatalog())
    fake.live = [pin(0)]
    subject = LiveSet(fake, fake, gc_roots_of(fake), BufferPool("test", wire.MAX_BLOCK), folder)

    def arrive(done: int) -> None:
        while pins:
            subject.queue_pins(pins[:5])
            del pins[:5]
            assert subject._group.join(60)

    subject.walk(0, AuditReport(), arrive)
    return subject


def test_steady_new_pins_do_not_prevent_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pins = [pin(number)._replace(size=number, replicas=2, removed=number % 3 == 0) for number in range(1, 104)]
    subject = walk_while_pins_arrive(tmp_path, monkeypatch, list(pins))
    added: list[LiveBlock] = []

    def on_update(update: LiveSetUpdate) -> None:
        added.extend(update.new.values())
        for number in range(1000, 1030):
            subject.queue_pins([pin(number)])
            assert subject._group.join(60)

    assert subject.add_new_pins(on_update)
    assert sorted(added) == sorted(LiveBlock(it.cid.multihash, 0 if it.removed else 2, it.size, False) for it in pins)
    assert subject.add_new_pins(lambda update: added.extend(update.new.values()))
    assert len(added) == len(pins) + 30
    subject.close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("fault", ["flipped bit", "truncated", "unwritable"])
def test_lost_queue_forces_walk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    folder = tmp_path / "missing" / "temp" if fault == "unwritable" else tmp_path
    subject = walk_while_pins_arrive(folder, monkeypatch, [pin(number) for number in range(1, 30)])
    if (file := subject._new_pins._file) and fault == "truncated":
        file.truncate(100)
    elif file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, 30)[0] ^ 1]), 30)
    assert not subject.add_new_pins(lambda update: None)
    assert not subject.add_new_pins(lambda update: None)
    subject.walk(0, AuditReport(), lambda done: None)
    assert subject.add_new_pins(lambda update: None)
    subject.close()


def test_failed_walk_keeps_live_set_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_set, "MAX_MEMORY_BYTES", 1)
    fake = cast(Any, FakeCatalog())
    fake.live = [pin(number) for number in range(3)]
    subject = LiveSet(fake, fake, gc_roots_of(fake), BufferPool("test", wire.MAX_BLOCK), tmp_path)

    def fail(done: int) -> None:
        raise errors.Busy("in the middle")

    for progress in (lambda done: None, fail, lambda done: None):
        with contextlib.suppress(errors.Busy):
            subject.walk(0, AuditReport(), progress)
        assert subject.table is not None
        live_blocks = {block for part in range(256) for block in subject.table.partition(part)}
        assert live_blocks == {one.cid.multihash for one in fake.live}


@pytest.mark.parametrize("memory_bytes", [live_set.MAX_MEMORY_BYTES, 1])
def test_new_pins_are_added_in_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_bytes: int
) -> None:
    """The blocks of a single pin may not fit into memory."""
    monkeypatch.setattr(live_set, "MAX_MEMORY_BYTES", memory_bytes)
    monkeypatch.setattr(live_set, "BATCH_BLOCKS", 100)
    fake, updates = cast(Any, FakeCatalog()), list[LiveSetUpdate]()
    subject = LiveSet(fake, fake, gc_roots_of(fake), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    subject.walk(0, AuditReport(), lambda done: None)
    assert subject.queue_pins([pin(1)])
    assert subject.add_new_pins(updates.append)
    assert [list(update.new) for update in updates] == [[pin(1).cid.multihash]]
    assert subject.queue_pins([pin(number) for number in range(1000)])
    assert subject.add_new_pins(updates.append)
    assert len(updates) > 10
    assert all(len(update.new) <= 100 for update in updates)
    reported = [block for update in updates for block in update.new]
    assert sorted(reported) == sorted(pin(number).cid.multihash for number in range(1000))
    assert subject.queue_pins([pin(2)._replace(replicas=2)])
    assert subject.add_new_pins(updates.append)
    assert updates[-1] == LiveSetUpdate({}, {shard_of(pin(2).cid.multihash)})
    assert subject.table is not None
    assert {live.replicas for part in range(256) for live in subject.table.partition(part).values()} == {1, 2}
    assert [path.name for path in tmp_path.iterdir() if path.name == "inventory-recent"] == []


def test_visited_set_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mark, "MAX_VISITED", 3)
    found: list[LiveBlock] = []
    walk = Marker(cast(Any, EmptyStore()), cast(Any, EmptyStore()), memoryview(bytearray(1)), found.extend)
    for number in range(20):
        walk.mark([pin(number)._replace(cid=CID(DAG_PB, pin(number).cid.multihash))])
        assert len(walk._visited) <= 4
    assert len(walk.unreadable) == len({live.block for live in found}) == 20


@pytest.mark.parametrize("codecs", [(DAG_PB, DAG_JSON), (DAG_JSON, DAG_PB)])
def test_a_block_is_followed_under_each_codec(codecs: tuple[int, int]) -> None:
    leaf, found, store = pin(0).cid, list[LiveBlock](), cast(Any, EmptyStore())
    both = b"\n{" + f'"leaf":{{"/":"{leaf}"}}}}'.encode().ljust(ord("{"))  # dag-pb without links, and JSON with one
    store.branch = lambda cid: both
    walk = Marker(store, store, memoryview(bytearray(1)), found.extend, is_paced=False)
    walk.mark([pin(1)._replace(cid=CID(it, multihash(SHA2_256, both))) for it in codecs])
    assert not walk.unreadable
    assert leaf.multihash in {it.block for it in found}


def test_damaged_catalog_forces_another_walk(tmp_path: Path) -> None:
    fake = FakeCatalog()
    subject = LiveSet(cast(Any, fake), cast(Any, fake), gc_roots_of(fake), BufferPool("test", wire.MAX_BLOCK), tmp_path)
    fake.is_damaged = True
    subject.walk(0, AuditReport(), lambda done: None)
    assert not subject.checks.walked_all_pins()
    assert not subject.checks.walked_all_pins()
    subject.walk(0, AuditReport(), lambda done: None)
    assert subject.checks.walked_all_pins()


@pytest.mark.parametrize(("before", "now", "replaces"), [
    ({"replicas": 3}, {"fallback": 3, "parity": 2}, True),
    ({"replicas": 3, "fallback": 3, "parity": 2}, {"fallback": 3, "parity": 2}, True),  # the last of two pins
    ({"fallback": 2}, {"fallback": 2, "parity": 1}, True),
    ({"fallback": 2, "parity": 1}, {"fallback": 3, "parity": 2}, False),
    ({"replicas": 2}, {"replicas": 3}, False),
    ({}, {"fallback": 3, "parity": 2}, False),
])
def test_an_update_says_when_parity_replaces_replicas(tmp_path: Path, before, now, replaces: bool) -> None:
    leaf, tables = LiveBlock(pin(1).cid.multihash, 0, 1, False), [LiveTable(tmp_path / it, 1 << 20) for it in "ab"]
    for table, fields in zip(tables, (before, now), strict=True):
        table.add([leaf._replace(**fields)])
    assert live_set._merge(tables[0], None, tables[1], range(256)).replaced_bytes == replaces * leaf.size


def test_a_pin_with_replicas_keeps_them_when_the_stripe_of_another_pin_arrives(tmp_path: Path) -> None:
    leaf, table = LiveBlock(pin(1).cid.multihash, 0, 1, False), LiveTable(tmp_path / "live")
    table.add([leaf._replace(fallback=2)])
    for fields in ({"replicas": 2}, {"parity": 1}):
        (additions := LiveTable(tmp_path / "new")).add([leaf._replace(**fields)])
        live_set._merge(table, None, additions, range(256))
    assert table.shard(shard_of(leaf.block))[leaf.block].replicas == 2


def test_a_fallback_ends_when_a_stripe_arrives_as_it_would_in_a_walk(tmp_path: Path) -> None:
    leaf, table = LiveBlock(pin(1).cid.multihash, 0, 1, False), LiveTable(tmp_path / "live")
    for fields, replicas in (({"fallback": 2}, 2), ({"parity": 1}, 0)):
        (additions := LiveTable(tmp_path / "new")).add([leaf._replace(**fields)])
        update = live_set._merge(table, None, additions, range(256))
        assert table.shard(shard_of(leaf.block))[leaf.block].replicas == replicas
    assert update.raised_shards == {shard_of(leaf.block)}
