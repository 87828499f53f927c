"""The copy of the metadata on one disk: what an update costs, what a crash leaves, and what a restore makes of it."""

import itertools
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.catalog.catalog_dump import header_line, read_header
from p2pfs.disks.datadir import is_data_dir, prepare_data_dir, write_atomically
from p2pfs.disks.set import registry
from p2pfs.disks.set.disk_identity import Directory
from p2pfs.metadata_copy.disk_copy import BEFORE_LOSS, CATALOG, FOLDER, LEDGER, MetadataCopy, read_entry
from p2pfs.metadata_copy.restore import Restored, restore
from p2pfs.repair.scrub import scrub_schedule


class Crash(BaseException):
    pass


class Machine:
    def __init__(self, folder: Path) -> None:
        self.data_dir, self.disk, self.new = folder / "data", folder / "disk", folder / "new"
        self.disk.mkdir()
        prepare_data_dir(self.data_dir)
        (self.data_dir / "identity.pem").write_bytes(b"key")
        self.rewrite(b"one\n")
        self._sequence = itertools.count(1)
        self.restart()

    def restart(self) -> None:
        self.copy = MetadataCopy(str(self.disk), str(self.data_dir), "node")
        self.update(verify=True)

    def update(self, verify: bool = False) -> None:
        self.copy.update(next(self._sequence), verify)

    def rewrite(self, rows: bytes) -> None:
        write_atomically(self.data_dir / LEDGER, b"header\n" + rows)

    def append(self, rows: bytes) -> None:
        with (self.data_dir / LEDGER).open("r+b") as file:
            file.write(b"HEADER")
            file.seek(0, os.SEEK_END)
            file.write(rows)

    def stored(self) -> Path:
        assert self.copy.manifest is not None
        return self.disk / FOLDER / self.copy.manifest.files[LEDGER].file

    def restore(self, node_id: str = "", *more: Path) -> Restored:
        self.new.mkdir(exist_ok=True)
        return restore(str(self.new), [str(it) for it in (self.disk, *more)], node_id, 60)

    def restored_rows(self) -> bytes:
        shutil.rmtree(self.new, ignore_errors=True)
        self.restore()
        return (self.new / LEDGER).read_bytes().partition(b"\n")[2]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr("p2pfs.metadata_copy.disk_copy._has_intact_lines", lambda *_: True)  # no checksums here
    return Machine(tmp_path)


def test_restored_node_does_not_count_its_old_blocks_as_verified(machine: Machine) -> None:
    machine.restore()
    assert set(scrub_schedule.load(machine.new).verified_at) == {0}


def test_appends_reuse_the_stored_file_even_after_a_restart(machine: Machine) -> None:
    stored = machine.stored()
    for step in (machine.update, machine.restart):
        machine.append(b"more\n" * 1000)
        step()
    assert machine.stored() == stored and machine.restored_rows() == b"one\n" + b"more\n" * 2000


@pytest.mark.parametrize("rows", [b"", b"two\n", b"two\nthree\n"])
def test_rewrite_is_noticed_even_in_the_same_inode(machine: Machine, rows: bytes) -> None:
    stored = machine.stored()
    (machine.data_dir / LEDGER).write_bytes(b"header\n" + rows)
    os.utime(machine.data_dir / LEDGER, (1, 1))
    machine.update()
    assert machine.restored_rows() == rows and not stored.exists()


@pytest.mark.parametrize("syncs", [0, 1])
@pytest.mark.parametrize("change", [Machine.rewrite, Machine.append])
def test_interrupted_update_leaves_a_usable_copy(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, change: Callable[[Machine, bytes], None], syncs: int
) -> None:
    calls = itertools.count()

    def tear(fd: int) -> None:
        if next(calls) == syncs:
            os.ftruncate(fd, os.fstat(fd).st_size - 3)
            raise Crash

    change(machine, b"two\n")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", tear)
        with pytest.raises(Crash):
            machine.update()
    assert machine.restored_rows() == b"one\n"
    machine.restart()
    assert machine.restored_rows().endswith(b"two\n")


def test_damaged_copy_is_not_restored_and_is_replaced(machine: Machine) -> None:
    machine.stored().write_bytes(b"header\nonE\n")
    with pytest.raises(errors.Corrupt):
        machine.restore()
    assert os.listdir(machine.new) == ["lock"]
    machine.update(verify=True)
    assert machine.restored_rows() == b"one\n"


def test_outdated_manifests_are_restored_with_the_files_that_replaced_theirs(machine: Machine) -> None:
    old = {path: path.read_bytes() for path in (machine.disk / FOLDER).glob("manifest.*")}
    for rows in (b"two\n", b"three\n"):
        machine.rewrite(rows)
        machine.update()
    for path in (machine.disk / FOLDER).glob("manifest.*"):
        path.write_bytes(old.get(path, b""))
    (machine.disk / FOLDER / f"{LEDGER}.10").write_bytes(b"header\ninterrup")
    (skipped,) = machine.restore().skipped
    assert f"the checksum of {LEDGER}" in skipped and machine.restored_rows() == b"three\n"


def test_damaged_clock_does_not_prevent_a_restore(machine: Machine) -> None:
    (machine.data_dir / "clock").write_bytes(b"time")
    machine.rewrite(b"two\n")
    machine.update()
    next((machine.disk / FOLDER).glob("clock.*")).write_bytes(b"tome")
    assert machine.restored_rows() == b"two\n" and not (machine.new / "clock").exists()


def test_losses_in_data_dir_do_not_reach_the_copy(machine: Machine) -> None:
    complete = header_line({}) + b"pin\n"
    for content in (complete, header_line({INCOMPLETE_KEY: "yes"}), b"damaged\n"):
        write_atomically(machine.data_dir / CATALOG, content)
        machine.update()
    (machine.data_dir / LEDGER).unlink()
    machine.update()
    assert machine.copy.manifest is not None
    assert b"".join(read_entry(str(machine.disk), machine.copy.manifest.files[BEFORE_LOSS[CATALOG]])) == complete
    shutil.rmtree(machine.data_dir)
    with pytest.raises(OSError, match="holds no data"):
        machine.update()
    assert machine.restored_rows() == b"one\n" and (machine.new / "identity.pem").read_bytes() == b"key"


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("is_known", [False, True])
def test_a_failed_read_does_not_delete_the_last_complete_journal(machine, is_deleted, is_known):
    write_atomically(journal := machine.data_dir / CATALOG, complete := header_line({}))
    machine.update()
    (stored,) = (machine.disk / FOLDER).glob(f"{CATALOG}.*")
    journal.unlink() if is_deleted else write_atomically(journal, b"damaged\n")
    if is_known:
        machine.update()
    stored.write_bytes(complete.upper())
    machine.update(verify=True)
    assert stored.exists() and machine.restored_rows() == b"one\n"


@pytest.mark.parametrize("renames", range(4))
def test_interrupted_restore_can_be_repeated(machine: Machine, monkeypatch: pytest.MonkeyPatch, renames: int) -> None:
    calls, rename = itertools.count(), os.rename

    def crash(source: str, target: str) -> None:
        if next(calls) == renames:
            raise Crash
        rename(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", crash)
        with pytest.raises(Crash):
            machine.restore()
    assert not is_data_dir(machine.new)
    machine.restore()
    header = read_header(machine.new / CATALOG)
    assert is_data_dir(machine.new) and header is not None and header.meta == {INCOMPLETE_KEY: "yes"}


def test_restore_refuses_doubtful_disks(machine: Machine, tmp_path: Path) -> None:
    with pytest.raises(errors.Refused, match="not all those of node other"):
        machine.restore("other")
    with pytest.raises(errors.Unready, match="may have the newest copy"):
        machine.restore("", tmp_path / "unmounted")
    lock = Directory(str(machine.disk))
    lock.lock()
    with pytest.raises(errors.Unready, match="a running node"):
        machine.restore()
    lock.close()
    assert os.listdir(machine.new) == []


def test_restore_does_not_write_into_an_empty_mount_point(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(registry, "mount_point", lambda path: path)
        machine.restart()
    shutil.rmtree(machine.data_dir)
    machine.new = machine.data_dir
    with pytest.raises(errors.Unready, match="none is mounted there"):
        machine.restore()
    assert os.listdir(machine.data_dir) == []


def test_failed_update_keeps_a_copy_whose_manifests_could_not_be_read(machine: Machine) -> None:
    folder = machine.disk / FOLDER
    aside = folder.rename(machine.disk / "aside")
    machine.copy = MetadataCopy(str(machine.disk), str(machine.data_dir), "node")
    aside.rename(folder)
    shutil.rmtree(machine.data_dir)
    with pytest.raises(OSError, match="holds no data"):
        machine.update()
    assert machine.restored_rows() == b"one\n"
