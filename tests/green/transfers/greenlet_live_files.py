"""Tests what is stored and reported for files that are modified while the node reads them."""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pfs.content.ingest import Ingest
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.import_profile import profile as named
from p2pfs.formats.ipld.unixfs import encode_attributes
from p2pfs.local.tree_walk import ReadFailed
from p2pfs.transfers.file_sources import add_live_descriptor
from tests.green.world import ScriptedCluster
from tests.unit.formats.ipld.dags import BlockDict, add_file

MIB = 1024 * 1024
ORIGINAL = os.urandom(2 * MIB + 7)


class Writer:
    """Calls `act` whenever the start of the file has been read."""

    def __init__(self, path: Path, act: Callable[[int], None]) -> None:
        self.readings = 0
        self._path, self._act, self._read = path, act, os.preadv

    def preadv(self, fd: int, views: list[memoryview], at: int) -> int:
        done = self._read(fd, views, at)
        if not at:
            self.readings += 1
            self._act(self.readings)
            os.utime(self._path, ns=(0, self.readings))  # simulate the next clock tick
        return done


@pytest.fixture(params=["fixed-1MiB", "fastcdc-1MiB"])
def work(request: pytest.FixtureRequest) -> Iterator[Ingest]:
    world = ScriptedCluster(3)
    chosen = named(request.param)
    with contextlib.closing(Ingest(world.local, world.replicator, world.buffers, chosen, 2, lambda: 2)) as work:
        yield work
    world.close()


def store(
    work: Ingest, path: Path, monkeypatch: pytest.MonkeyPatch, act: Callable[[int], None],
    keeps_attributes: bool = False
) -> tuple[object, bool]:
    """Store the file while `act` modifies it; return its link, and whether it is reported as consistent."""
    before = work.bytes
    monkeypatch.setattr(os, "preadv", Writer(path, act).preadv)
    with path.open("rb") as opened:
        link, _, is_stable = add_live_descriptor(
            lambda stat: FileIngest(work, True, True, attributes(stat) if keeps_attributes else b""), opened.fileno(),
            b"log"
        )
    work.join()
    assert work.bytes - before == link.size
    return link, is_stable


def attributes(stat: os.stat_result) -> bytes:
    return encode_attributes(stat.st_mode, (stat.st_mtime_ns // 10**9, stat.st_mtime_ns % 10**9))


def link_of(data: bytes, profile: Profile) -> object:
    return add_file([data], profile, BlockDict(), keeps=False)


def test_growing_file_is_stored_at_initial_length(
    work: Ingest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    path.write_bytes(ORIGINAL)

    def append(reading: int) -> None:
        with path.open("ab") as log:
            log.write(b"one line more\n")

    assert store(work, path, monkeypatch, append) == (link_of(ORIGINAL, work.profile), True)
    _, is_stable = store(work, path, monkeypatch, append, keeps_attributes=True)
    assert is_stable, "that its time changes is no other content"


@pytest.mark.parametrize(
    "later", [ORIGINAL[::-1], ORIGINAL[:1000], ORIGINAL[::-1] * 2], ids=["other", "shorter", "longer"]
)
def test_file_changed_once_is_reread(
    work: Ingest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, later: bytes
) -> None:
    path = tmp_path / "database"
    path.write_bytes(ORIGINAL)
    monkeypatch.setattr(os, "utime", lambda *_, **__: None)

    def write_once(reading: int) -> None:
        if reading == 1:
            path.write_bytes(later)

    assert store(work, path, monkeypatch, write_once) == (link_of(later, work.profile), True)


def test_constantly_changing_file_is_reported(work: Ingest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "database"
    path.write_bytes(ORIGINAL)
    _, is_stable = store(work, path, monkeypatch, lambda reading: None)
    assert not is_stable


def test_unreadable_file_stores_nothing(
    work: Ingest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(ORIGINAL)

    def fail(reading: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with pytest.raises(ReadFailed, match="cannot be read at byte 0: Input/output error"):
        store(work, path, monkeypatch, fail)
    work.join()
    assert (work.bytes, work.blocks) == (0, 0)
