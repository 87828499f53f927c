"""A start reads only the end of a large copy of the ledger."""

import pytest

from p2pfs.store.disks import metadata_copy
from p2pfs.store.disks.metadata_copy import LEDGER, MetadataCopy, read_entry

JOURNAL = b"header\n" + b"row\n" * 10_000


@pytest.mark.parametrize("is_same", [True, False])
def test_the_copy_is_continued_if_its_end_is_the_same(tmp_path, monkeypatch, is_same):
    def start_with(journal, sequence):
        (tmp_path / LEDGER).write_bytes(journal)
        (copy := MetadataCopy(str(tmp_path), str(tmp_path), "me")).update(sequence, verify=True)
        return copy.manifest.files[LEDGER]

    (tmp_path / "format").write_text("1")
    start_with(JOURNAL + b"change 1\n", 1)
    sizes, chunks = [], metadata_copy._chunks
    monkeypatch.setattr(metadata_copy, "LARGE_BYTES", 1000)
    monkeypatch.setattr(metadata_copy, "_chunks", lambda file, size: sizes.append(size) or chunks(file, size))
    entry = start_with(later := JOURNAL + b"change %d\nmore\n" % is_same, 2)
    assert (sum(sizes) < len(JOURNAL)) == is_same
    assert b"".join(read_entry(str(tmp_path), entry)) == later
