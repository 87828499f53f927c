"""Tests the search for pins with lost blocks: it runs in the background and ends with the latest set of losses."""

import time
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from p2pfs import green
from p2pfs.catalog.pins import Pin
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.protocol.wire import MAX_BLOCK
from p2pfs.repair.audit import lost_pins
from p2pfs.repair.audit.lost_pins import LostPinFinder
from tests.contract.memory_store import MemoryStore
from tests.green.world import gc_roots_of

CIDS = [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(4)]


class GatedCatalog:
    """A fake catalog with one pin per block. Listing the pins waits for `gate`."""

    def __init__(self) -> None:
        self.catalog = self
        self.gate = green.Event()
        self.walks = self.ends = 0

    def run(self, job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    def pins(self, after: Pin | None, limit: int) -> list[Pin]:
        if after is not None:
            self.ends += 1
            return []
        self.walks += 1
        assert self.gate.wait(30)
        return [Pin(cid, f"pin-{index}", 10 + index, None, 1, 1, 1, 1, "me", False) for index, cid in enumerate(CIDS)]


class FinderHarness:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(lost_pins, "PAUSE_FACTOR", 0)
        self.catalog = GatedCatalog()
        self.finder = LostPinFinder(
            LocalStore(MemoryStore(), 1, lambda block: None), cast(Any, None), gc_roots_of(self.catalog),
            BufferPool("test", 2 * MAX_BLOCK),
        )
        self.finder.start()

    def wait(self, condition: Callable[[], bool]) -> None:
        end = time.monotonic() + 30
        while not condition():
            assert time.monotonic() < end
            green.sleep(0.005)

    def names(self) -> list[str]:
        return [lost.pin.name for lost in self.finder.pins]


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[FinderHarness]:
    site = FinderHarness(monkeypatch)
    yield site
    site.catalog.gate.set()
    site.finder.stop()


def lost(*numbers: int) -> dict[Multihash, LiveBlock]:
    return {CIDS[index].multihash: LiveBlock(CIDS[index].multihash, 1, 10 + index, False) for index in numbers}


def test_search_runs_in_background(site: FinderHarness) -> None:
    assert site.finder.is_current
    begin = time.monotonic()
    site.finder.set_lost(lost(1, 3))
    assert time.monotonic() - begin < 10
    site.wait(lambda: site.catalog.walks == 1)
    assert not site.finder.is_current
    assert site.names() == []
    site.catalog.gate.set()
    site.wait(lambda: site.finder.is_current)
    assert [(found.pin.name, found.blocks, found.bytes) for found in site.finder.pins] == [
        ("pin-1", 1, 11), ("pin-3", 1, 13)
    ]


def test_loss_during_search_triggers_another(site: FinderHarness) -> None:
    site.finder.set_lost(lost(1))
    site.wait(lambda: site.catalog.walks == 1)
    site.finder.set_lost(lost(1, 2))
    site.catalog.gate.set()
    site.wait(lambda: site.finder.is_current)
    assert site.names() == ["pin-1", "pin-2"]
    assert site.catalog.walks == 2
    site.finder.set_lost(lost(2, 1))
    assert site.finder.is_current, "the same ones"


def test_recovered_blocks_clear_pins_at_once(site: FinderHarness) -> None:
    site.catalog.gate.set()
    site.finder.set_lost(lost(0))
    site.wait(lambda: site.names() == ["pin-0"])
    site.finder.set_lost({})
    assert site.finder.is_current
    assert site.names() == []
    site.catalog.gate.clear()
    site.finder.set_lost(lost(0))
    site.wait(lambda: site.catalog.walks == 2)
    site.finder.set_lost({})
    site.catalog.gate.set()
    site.wait(lambda: site.catalog.ends == 2)
    assert site.finder.is_current
    assert site.names() == [], "the search that was under way says nothing any more"
