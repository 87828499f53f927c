"""Tests durability on mergerfs, which ignores syncfs and directory fsyncs, by tracing its calls to the real disk."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfs.disks import layout
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.unit.disks.blocks.old_log import write_log

ROOT = Path(__file__).parents[2]
DATA = [b"small %d" % number for number in range(4)]
BLOCKS = [(multihash(SHA2_256, data), memoryview(data)) for data in DATA]
MOUNTED = """
strace -f -y -o "$1/trace" -e trace=fsync,fdatasync,/^rename,/^unlink \
    mergerfs -f -o minfreespace=0 "$1/disk" "$1/fuse" &
until mountpoint -q "$1/fuse"; do kill -0 $! || exit 77; sleep 0.02; done
"$2" -c "$3" "$1/fuse"; code=$?
umount "$1/fuse"; wait; exit $code
"""
START = f"""
import sys
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import write_atomically
blocks = [(multihash(SHA2_256, data), memoryview(data)) for data in {DATA}]
store = DiskStore(sys.argv[1])
"""


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """The directory that backs the mergerfs mount."""
    if not (shutil.which("mergerfs") and shutil.which("strace") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("needs mergerfs, strace and /dev/fuse")
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace of its own")
    for name in ("disk", "fuse"):
        (tmp_path / name).mkdir()
    return tmp_path / "disk"


def traced_calls(disk: Path, program: str) -> str:
    """Return the system calls that mergerfs makes while a program uses a store on the mount."""
    words = ["unshare", "--mount", "sh", "-c", MOUNTED, "sh", str(disk.parent), sys.executable, START + program]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode == 77:
        pytest.skip(f"mergerfs cannot mount here: {done.stderr}")
    assert done.returncode == 0, done.stderr
    return (disk.parent / "trace").read_text()


def unsynced(calls: str) -> list[bytes]:
    """Return the blocks whose files were not synced under their final names."""
    synced = re.findall(r"fsync\(\d+<\S+/(\w+)>", calls)
    return [bytes(data) for block, data in BLOCKS if layout.block_name(block) not in synced]


def test_small_blocks_are_on_the_disk_when_they_are_acknowledged(disk: Path) -> None:
    calls = traced_calls(disk, "assert all(type(outcome) is int for outcome in store.put_many(blocks))")
    assert unsynced(calls) == []


def test_a_pack_and_its_name_are_synced(disk):
    calls = traced_calls(disk, "store.packs.packing = 3; store.put_many(blocks)")
    assert len(re.findall(r"f(?:data)?sync\(\d+<\S+\.pack>", calls)) == 2


def test_replayed_wal_is_deleted_after_blocks_are_synced(disk: Path) -> None:
    DiskStore(disk).put_many(BLOCKS)
    write_log(disk, BLOCKS)
    lost, damaged, *_ = sorted(disk.glob("blocks/*/*"))
    lost.unlink()
    damaged.write_bytes(b"")
    calls = traced_calls(disk, "assert all(store.has(block) for block, _ in blocks)")
    before, dropped, _ = calls.partition('/recent/1"')
    assert dropped and unsynced(before) == []


def test_a_small_file_is_synced_under_its_name(disk: Path) -> None:
    assert re.search(r"fsync\(\d+<\S+/small>", traced_calls(disk, "write_atomically(sys.argv[1] + '/small', b'')"))
