"""A start reads only the end of a large copy of the ledger."""

import pytest

from p2pfs.metadata_copy import disk_copy, position
from p2pfs.metadata_copy.disk_copy import LEDGER, MetadataCopy, read_entry

JOURNAL = b"header\n" + b"row\n" * 10_000


@pytest.mark.parametrize("is_same", [True, False])
def test_the_copy_is_continued_if_its_end_is_the_same(tmp_path, monkeypatch, is_same):
    def start_with(journal, sequence):
        (tmp_path / LEDGER).write_bytes(journal)
        (copy := MetadataCopy(str(tmp_path), str(tmp_path), "me")).update(sequence, verify=True)
        return copy.manifest.files[LEDGER]

    (tmp_path / "format").write_text("1")
    monkeypatch.setattr(disk_copy, "_has_intact_lines", lambda *_: True)  # these have no checksums
    start_with(JOURNAL + b"change 1\n", 1)
    sizes, chunks = [], disk_copy._chunks
    monkeypatch.setattr(disk_copy, "LARGE_BYTES", 1000)
    monkeypatch.setattr(disk_copy, "_chunks", lambda file, size: sizes.append(size) or chunks(file, size))
    entry = start_with(later := JOURNAL + b"change %d\nmore\n" % is_same, 2)
    assert (sum(sizes) < len(JOURNAL)) == is_same
    assert b"".join(read_entry(str(tmp_path), entry)) == later


@pytest.mark.parametrize(("end", "has_them"), [(b"1\n", True), (b"1\nmore\n", True), (b"2\n", False), (b"", False)])
def test_the_end_shows_whether_data_dir_has_the_changes_of_a_copy(tmp_path, monkeypatch, end, has_them):
    (tmp_path / "format").write_text("1")
    (path := tmp_path / LEDGER).write_bytes(JOURNAL + b"1\n")
    (copy := MetadataCopy(str(tmp_path), str(tmp_path), "me")).update(1, verify=True)
    path.write_bytes(b"longer " + JOURNAL + end)
    monkeypatch.setattr(position, "LARGE_BYTES", 1000)
    monkeypatch.setattr(position, "_LEDGER_END_BYTES", 100)
    monkeypatch.delattr(position, "_is_contained")
    assert position._has_last_changes(str(tmp_path), copy.manifest.files[LEDGER], str(path)) == has_them
