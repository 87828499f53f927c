"""Tests that CIDs computed offline equal those that the layout builds, for any source and in bounded memory."""

import io
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink
from p2pfs.formats.ipld.import_profile import CHUNKERS, MIB, Profile, profile
from p2pfs.formats.ipld.multihash import multihash
from p2pfs.local import compute_cid
from tests.unit.formats.ipld.dags import BlockDict, add_file

NOISE = random.Random(2).randbytes(5 * MIB + 77)
SMALL = Profile(max_links=3).with_chunk(1000)


class ShortReader(io.RawIOBase):
    """A stream that returns short reads."""

    def __init__(self, data: bytes) -> None:
        self._source = io.BytesIO(data)

    def readinto(self, buffer) -> int:  # type: ignore[no-untyped-def]
        return self._source.readinto(memoryview(buffer)[:70_001])


@pytest.mark.trouble
@pytest.mark.parametrize("hash", ["sha2-256", "blake3"])
@pytest.mark.parametrize("chunker", CHUNKERS)
@pytest.mark.parametrize("size", [0, 1, 65536, 65537, MIB, MIB + 1, len(NOISE)])
def test_files_and_streams_have_the_cid_of_the_layout(tmp_path: Path, chunker: str, hash: str, size: int) -> None:
    made = profile(chunker, hash)
    path = tmp_path / "file"
    path.write_bytes(NOISE[:size])
    expected = add_file([NOISE[:size]], made, BlockDict(), keeps=False)
    assert compute_cid.identify(path, made) == (expected.cid, size)
    assert compute_cid.identify(io.BytesIO(NOISE[:size]), made) == (expected.cid, size)
    assert compute_cid.identify(ShortReader(NOISE[:size]), made) == (expected.cid, size)


def test_a_directory_has_the_cid_of_its_parts(tmp_path: Path) -> None:
    (tmp_path / "sub" / "empty").mkdir(parents=True)
    (tmp_path / "sub" / "big").write_bytes(NOISE[:123_456])
    (tmp_path / "small").write_bytes(b"small")
    (tmp_path / "link").symlink_to("small")
    big = add_file([NOISE[:123_456]], SMALL, BlockDict())
    small = add_file([b"small"], SMALL, BlockDict())
    empty = build_directory([], SMALL)[0]
    sub = build_directory([DirEntry(b"big", big.cid, big.tsize), DirEntry(b"empty", empty.cid, empty.tsize)], SMALL)[0]
    link = build_symlink(b"small", SMALL)[0]
    top = build_directory([
        DirEntry(b"sub", sub.cid, sub.tsize), DirEntry(b"small", small.cid, small.tsize),
        DirEntry(b"link", link.cid, link.tsize),
    ], SMALL)[0]
    assert compute_cid.identify(str(tmp_path), SMALL) == (top.cid, 123_456 + 5)


def test_a_file_of_proc_without_a_size_is_read_to_its_end() -> None:
    result = compute_cid.identify("/proc/self/cmdline", profile())
    assert result.size > 0


CDC = Profile("fastcdc", 300, 64, 1024, is_fixed=False)


@pytest.mark.parametrize("made", [SMALL, CDC], ids=["fixed", "fastcdc"])
@pytest.mark.parametrize(("size", "changed"), [(999, 998), (4000, 1), (4000, 5000), (99_999, 5000), (65_537, 70_000)])
def test_a_file_that_changes_meanwhile_is_refused(
    tmp_path: Path, made: Profile, size: int, changed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change_and_hash(code: int, data: bytes) -> bytes:
        os.truncate(path, changed)
        return multihash(code, data)

    monkeypatch.setattr(compute_cid, "multihash", change_and_hash)
    path = tmp_path / "file"
    path.write_bytes(NOISE[:size])
    with pytest.raises(errors.Refused, match=r"changed|shorter"):
        compute_cid.identify(path, made)


def test_non_blocking_stream_is_rejected() -> None:
    class Nothing(io.RawIOBase):
        def readinto(self, buffer) -> None:  # type: ignore[no-untyped-def]
            return None

    with pytest.raises(errors.Refused, match="non-blocking"):
        compute_cid.identify(Nothing(), SMALL)


SCRIPT = """
import sys
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.local.compute_cid import identify
found = identify(sys.argv[1], profile(sys.argv[2]))
banned = {"gevent", "cryptography", "xxhash"} & set(sys.modules)
# Not getrusage: its figure is not below that of the process which started this one.
peak = next(line for line in open("/proc/self/status") if line.startswith("VmHWM"))
print(found.size, int(peak.split()[1]) // 1024, *banned)
"""


@pytest.mark.trouble
@pytest.mark.parametrize("chunker", CHUNKERS)
def test_memory_is_a_few_leaves_and_imports_are_few(tmp_path: Path, chunker: str) -> None:
    path = tmp_path / "big"
    with path.open("wb") as file:
        for _ in range(48):
            file.write(NOISE)
    run = subprocess.run([sys.executable, "-c", SCRIPT, path, chunker], capture_output=True, text=True, check=True)
    size, rss_mib, *banned = run.stdout.split()
    assert int(size) == 48 * len(NOISE)
    assert int(rss_mib) < 45
    assert not banned


def test_holes_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sparse, dense = tmp_path / "sparse", tmp_path / "dense"
    dense.write_bytes(bytes(3 * MIB) + b"end")
    with sparse.open("wb") as opened:
        opened.seek(3 * MIB)
        opened.write(b"end")
    expected = compute_cid.identify(dense, profile())
    read: list[int] = []
    preadv = os.preadv
    monkeypatch.setattr(os, "preadv", lambda fd, views, at: read.append(at) or preadv(fd, views, at))
    assert compute_cid.identify(sparse, profile()) == expected
    assert read == [3 * MIB]
