"""Verifies the blocks of concurrent reads in pairs."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pfs import errors, green
from p2pfs.core.ipld.multihash import BLAKE3, SHA2_256, multihash
from p2pfs.node.transfer import pair_verifier
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.transfer.pair_verifier import PairVerifier
from p2pfs.store import layout
from p2pfs.store.blocks.direct_io import new_buffer
from p2pfs.store.blocks.disk_store import DiskStore

BLOCKS = [random.Random(size).randbytes(size) for size in (100_000, 200_001)]


@pytest.fixture
def local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalStore]:
    monkeypatch.setattr(pair_verifier, "WAIT_S", 600.0)
    with closing(LocalStore(DiskStore(tmp_path), 2)) as local, green.deadline(60, "the test"):
        yield local


def read(
    verifier: PairVerifier, data: bytes, is_valid: bool = True, code: int = SHA2_256, after: green.Event | None = None
) -> int | None:
    def fill(block: bytes, view: memoryview) -> int:
        after.wait() if after else green.sleep(0)
        view[:] = data if is_valid else bytes(len(data))
        return len(data)

    return verifier.read(multihash(code, data), memoryview(bytearray(len(data))), fill)


@pytest.mark.parametrize("code", [SHA2_256, BLAKE3])
@pytest.mark.parametrize("valid", list(itertools.product([True, False], repeat=2)))
def test_each_block_of_a_pair_gets_its_own_result(
    local: LocalStore, monkeypatch: pytest.MonkeyPatch, code: int, valid: tuple[bool, bool]
) -> None:
    jobs, run = [], local.run
    monkeypatch.setattr(local, "run", lambda *job: jobs.append(job[0]) or run(*job))
    verifier, group = PairVerifier(local), green.Group("test")
    reads = [group.spawn("read", read, verifier, *it) for it in zip(BLOCKS, valid, (SHA2_256, code), strict=True)]
    assert [it.get() for it in reads] == [len(data) if ok else None for data, ok in zip(BLOCKS, valid, strict=True)]
    assert len(jobs) == 1


def test_a_block_waits_neither_alone_nor_for_a_hung_read(local: LocalStore, monkeypatch: pytest.MonkeyPatch) -> None:
    verifier = PairVerifier(local)
    assert read(verifier, BLOCKS[0]) == len(BLOCKS[0])
    monkeypatch.setattr(pair_verifier, "WAIT_S", 0.001)
    with closing(green.Group("test")) as group:
        group.spawn("hung", read, verifier, BLOCKS[1], True, SHA2_256, green.Event())
        assert read(verifier, BLOCKS[0]) == len(BLOCKS[0])
        assert read(verifier, BLOCKS[0], is_valid=False) is None


def test_a_killed_read_keeps_its_buffer_while_it_is_hashed(local: LocalStore, monkeypatch: pytest.MonkeyPatch) -> None:
    started, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(pair_verifier, "_both_match", lambda *_: started.set() or (may_end.wait(60), True))
    verifier, group = PairVerifier(local), green.Group("test")
    first, second = (group.spawn("read", read, verifier, data) for data in BLOCKS)
    assert local.run(started.wait, 60)
    first.kill(block=False)
    green.sleep(0)
    assert not first.dead
    may_end.set()
    assert second.get() == len(BLOCKS[1])
    assert group.join(60)


def test_a_corrupt_local_block_is_quarantined(local: LocalStore, tmp_path: Path) -> None:
    block = multihash(SHA2_256, BLOCKS[0])
    local.put(block, memoryview(BLOCKS[0]))
    (path,) = tmp_path.rglob(layout.block_name(block))
    path.chmod(0o600)
    path.write_bytes(bytes(len(BLOCKS[0])))
    with pytest.raises(errors.Corrupt):
        PairVerifier(local).read_local(block, new_buffer())
    assert not local.store.has(block)
