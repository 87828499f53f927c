"""Tests that a walk which reuses unchanged segments builds the same live set as a full walk."""

import json
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage.writer import Ledger
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark import live_set, mark, walk
from p2pfs.repair.mark.live_set import LiveSet
from tests.green.repair.empty_roots import EmptyStore, FakeCatalog
from tests.green.world import EmptyLedger

NEVER_MS = 2**62


class LedgerHarness(EmptyStore, EmptyLedger):
    """A real ledger, with a model of the blocks that its objects reference."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.store = EmptyStore()
        self.ledger = Ledger(folder / "ledger")
        self.generation = self.complete_up_to = self.rows_read = 0
        self.replicas = 2
        self.branches: dict[CID, bytes] = {}
        self.objects: dict[int, set[bytes]] = {}
        contents = GcRoots(FakeCatalog(), self, lambda: None, lambda: self.replicas)
        self.live_set = LiveSet(self, self, contents, BufferPool("test", wire.MAX_BLOCK), folder)

    def read_any(self, query: Callable[[Ledger], Any]) -> Any:
        found = query(self.ledger)
        self.rows_read += len(found) if isinstance(found, list) else 0
        return found

    def branch(self, cid: CID) -> bytes:
        if cid not in self.branches:
            raise errors.NotFound("nowhere")
        return self.branches[cid]

    def change(self, contents: dict[int, int | None]) -> None:
        """Write objects, given as a content number per key. Odd contents have a branch, and None removes the key."""
        self.complete_up_to += 1
        with self.ledger.writing(is_synced=False):
            self.ledger.write_rows([
                Row(RowKey("object", "b", str(key)), self.complete_up_to, self._value(key, content))
                for key, content in contents.items()
            ])

    def _value(self, key: int, content: int | None) -> str | None:
        self.objects.pop(key, None)
        if content is None:
            return None
        root = leaf = CID(RAW, multihash(SHA2_256, b"%d" % content))
        if content % 2:
            block = json.dumps([{"/": str(leaf)}]).encode()
            root = CID(DAG_JSON, multihash(SHA2_256, block))
            self.branches[root] = block
        self.objects[key] = {root.multihash, leaf.multihash}
        return json.dumps({"cid": str(root)})

    def walk(self) -> int:
        """Walk, check the live set against the model, and return the number of rows read."""
        self.rows_read, report = 0, AuditReport()
        self.live_set.walk(NEVER_MS, report, lambda done: None)
        found = {it.block: it.replicas for part in range(256) for it in self.live_set.table.partition(part).values()}
        assert found == {block: self.replicas for blocks in self.objects.values() for block in blocks}
        assert report.pins == len(self.objects)
        return self.rows_read


@pytest.fixture
def buckets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LedgerHarness]:
    """Forty objects in four segments, with a live set that partly spills to disk."""
    monkeypatch.setattr(walk, "SEGMENT_BLOCKS", 10)
    monkeypatch.setattr(walk, "PAGE", 5)
    monkeypatch.setattr(mark, "SLEEP_RATIO", 0)
    monkeypatch.setattr(live_set, "MAX_MEMORY_BYTES", 1500)
    harness = LedgerHarness(tmp_path)
    for key in range(40):
        harness.change({key: key})
    yield harness
    harness.ledger.close()


def test_only_changed_segments_are_reread(buckets: LedgerHarness) -> None:
    assert [buckets.walk(), buckets.walk(), buckets.walk()] == [40, 0, 0]
    buckets.change({13: None})
    assert [buckets.walk(), buckets.walk()] == [9, 0]
    buckets.change({25: 100, 50: 101})
    assert buckets.walk() == 9 + 2


@pytest.mark.trouble
@pytest.mark.parametrize("seed", range(3))
def test_any_history_with_shared_contents(buckets: LedgerHarness, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(15):
        for _ in range(rng.randrange(3)):
            keys = rng.sample(range(60), rng.choice([1, 2, 12]))
            buckets.change({key: rng.choice([None, rng.randrange(40), rng.randrange(40)]) for key in keys})
        buckets.walk()


@pytest.mark.parametrize("what", ["replicas", "generation"])
def test_changed_sources_invalidate_cache(buckets: LedgerHarness, what: str) -> None:
    buckets.walk()
    setattr(buckets, what, 3)
    assert buckets.walk() == 40


def test_incomplete_range_is_not_cached(buckets: LedgerHarness) -> None:
    buckets.complete_up_to = 15
    assert [buckets.walk(), buckets.walk()] == [40, 30]


def test_unreadable_segment_is_retried(buckets: LedgerHarness) -> None:
    cid, block = buckets.branches.popitem()
    for _ in range(2):
        buckets.live_set.walk(NEVER_MS, report := AuditReport(), lambda done: None)
        assert report.unreadable == [cid]
    buckets.branches[cid] = block
    assert buckets.walk() == 10


@pytest.mark.parametrize("harm", [lambda data: data[:9] + bytes([data[9] ^ 1]) + data[10:], lambda data: data[:-1]])
def test_damaged_live_set_is_not_copied(buckets: LedgerHarness, tmp_path: Path, harm: Callable[[bytes], bytes]) -> None:
    buckets.walk()
    file = min(tmp_path.glob("inventory-*/bucket-*"))
    file.write_bytes(harm(file.read_bytes()))
    assert buckets.walk() == 10
