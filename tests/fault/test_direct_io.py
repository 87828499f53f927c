"""Tests direct I/O: large blocks bypass the page cache until they are reread, and every fallback keeps them intact."""

import errno
import fcntl
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import errors
from p2pfs.disks import device_reads
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol.wire import MAX_BLOCK

MIB = 1024 * 1024


def random_block(size: int) -> tuple[bytes, memoryview]:
    data = direct_io.new_buffer()[:size]
    data[:] = random.Random(size).randbytes(size)
    return multihash(SHA2_256, data), data


def cached(path: Path) -> int:
    return int(subprocess.check_output(["fincore", "--bytes", "--noheadings", "--output=RES", path]))


@pytest.mark.skipif(shutil.which("fincore") is None, reason="util-linux tells what is in the page cache")
@pytest.mark.parametrize(("setting", "expected"), [("reread", [0, 0, MIB]), ("always", [MIB, MIB, MIB])])
def test_page_cache_use_after_store_and_two_reads(tmp_path: Path, setting: str, expected: list[int]) -> None:
    if not subprocess.check_output(["stat", "--file-system", "--format=%T", tmp_path]).startswith(b"ext"):
        pytest.skip("other file systems have no direct I/O, or share the blocks")
    (tmp_path / "file").write_bytes(data := random.Random(1).randbytes(2 * MIB))
    with Cluster(tmp_path, 1, storage__page_cache=setting) as (node,):
        node.cli("store", str(tmp_path / "file"))
        (path,) = node.data_dir.glob(f"blocks/*/{multihash(SHA2_256, data[MIB:])[2:].hex()}")
        cached_bytes = [cached(path)]
        for name in ("first", "second"):
            node.cli("get", "file", str(tmp_path / name))
            assert (tmp_path / name).read_bytes() == data
            cached_bytes.append(cached(path))
    assert cached_bytes == pytest.approx(expected, rel=0.5)  # the kernel may evict pages at any time


@pytest.mark.parametrize("size", [direct_io.MIN_BYTES - 4096, direct_io.MIN_BYTES, MIB - 1, MIB, MIB + 4096, MAX_BLOCK])
@pytest.mark.parametrize("trouble", ["none", "refused", "short", "unaligned"])
def test_block_round_trip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, trouble: str) -> None:
    def refuse(fd: int, command: int, flags: int) -> None:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "no direct I/O here")

    store, (block, data), into = DiskStore(tmp_path), random_block(size), direct_io.new_buffer()
    if trouble == "refused":
        monkeypatch.setattr(fcntl, "fcntl", refuse)
    if trouble == "short":
        for call in (os.readv, os.writev):
            monkeypatch.setattr(os, call.__name__, lambda fd, views, call=call: call(fd, [views[0][:65536]]))
    if trouble == "unaligned":
        data, into = memoryview(b"x" + data)[1:], memoryview(bytearray(1 + MAX_BLOCK))[1:]
    store.put(block, data)
    assert bytes(into[: store.read(block, into)]) == bytes(data)


@pytest.mark.parametrize("size", [MIB - 4096, MIB + 1, MIB + 4096, MAX_BLOCK + 4096])
def test_a_file_of_another_length_is_damaged(tmp_path: Path, size: int) -> None:
    store, (block, data) = DiskStore(tmp_path), random_block(MIB)
    store.put(block, data)
    (path,) = tmp_path.glob("blocks/*/*")
    path.chmod(0o600)
    os.truncate(path, size)
    with pytest.raises(errors.Corrupt):
        store.read(block, direct_io.new_buffer())


def test_failed_write_raises_and_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> int:
        raise OSError(errno.EIO, "the disk is broken")

    store = DiskStore(tmp_path)
    monkeypatch.setattr(fcntl, "fcntl", lambda *_: 0)
    monkeypatch.setattr(os, "writev", fail)
    with pytest.raises(errors.NoSpace, match="the disk is broken"):
        store.put(*random_block(MIB))
    assert not [*tmp_path.glob("blocks/*/*"), *tmp_path.glob("temp/*/*")]


def test_read_history_is_bounded() -> None:
    rereads = device_reads.RecentReads()
    blocks = [b"%d" % number for number in range(2 * device_reads.HISTORY_SIZE + 1)]
    assert not any(map(rereads.is_reread, blocks))
    assert rereads.is_reread(blocks[-device_reads.HISTORY_SIZE])
    assert not rereads.is_reread(blocks[0])
