"""A tail keeps every batch that its copy lacks, in files that do not grow while the copy keeps up."""

import os
import random

import pytest

from p2pfs.metadata_copy import tail
from p2pfs.metadata_copy.tail import Batch, LedgerChange, Tail, ledger_lines, read_batches


@pytest.mark.parametrize("seed", range(5))
def test_no_batch_is_overwritten_before_it_is_covered(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(tail, "FILE_BYTES", 2000)
    monkeypatch.setattr(tail, "MAX_IDLE_BYTES", 4000)
    monkeypatch.setattr(os, "fdatasync", lambda fd: None)
    chance, folder = random.Random(seed), str(tmp_path)
    writer, written, covered = Tail(folder), [], 0
    for sequence in range(1, 300):
        if chance.random() < 0.1:
            covered = chance.randint(covered, sequence - 1)
        if chance.random() < 0.1:  # a crash in the middle of a write
            with monkeypatch.context() as patch:
                patch.setattr(os, "pwrite", lambda fd, it, at, write=os.pwrite: write(fd, it.rstrip(b"\0")[:-9], at))
                with pytest.raises(OSError, match="No space"):
                    writer.append(Batch(sequence, "torn" * chance.randrange(100)), covered)
            writer = Tail(folder)
        written.append(Batch(sequence, "x" * chance.randrange(500)))
        writer.append(written[-1], covered)
        assert read_batches([folder], covered) == written[covered:]


def test_the_files_keep_their_size_while_the_copy_keeps_up(tmp_path):
    writer = Tail(str(tmp_path))
    for sequence in range(1, 100):
        writer.append(Batch(sequence, "x" * 20_000), sequence - 3 if sequence > 3 else 0)
    assert [it.stat().st_size for it in tmp_path.iterdir()] == [tail.FILE_BYTES] * 2


def test_the_tails_of_several_disks_fill_each_others_gaps(tmp_path):
    folders = [str(tmp_path / name) for name in "ab"]
    for seq, holders in enumerate([folders, folders[1:], folders[:1], folders], 1):
        for folder in holders:
            Tail(folder).append(Batch(seq, ledger=(LedgerChange(seq, f"{seq}\n"),)), 0)
    assert ledger_lines(read_batches(folders, 0), after_seq=1) == [b"2\n", b"3\n", b"4\n"]


def test_an_update_whose_disk_has_gone_prepares_nothing_in_the_mount_point(tmp_path):
    with pytest.raises(FileNotFoundError):
        Tail(str(tmp_path / "metadata")).prepare()
    assert not list(tmp_path.iterdir())
