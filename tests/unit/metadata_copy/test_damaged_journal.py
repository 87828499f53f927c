"""A damaged journal in `data_dir` does not displace its last complete copy."""

import pytest

from p2pfs.catalog.catalog_dump import header_line
from p2pfs.disks.json_checksum import add_checksum
from p2pfs.ledger.storage import ledger_dump
from p2pfs.metadata_copy.disk_copy import BEFORE_LOSS, CATALOG, LEDGER, MetadataCopy, read_entry

RECORD = b'{"name":"pin"}'
WHOLE = header_line({}) + add_checksum(RECORD) + b"\n"
JOURNALS = {
    CATALOG: WHOLE + add_checksum('{"name":"Zürich"}'.encode()) + b"\n",
    LEDGER: ledger_dump.header_line() + 2 * ledger_dump.checkpoint_line(ledger_dump.DumpCheckpoint(1, 0, None)),
}


def copy_to(disk, journal, name=CATALOG):
    disk.mkdir()
    (disk.parent / "format").write_text("1")
    (disk.parent / name).write_bytes(journal)
    (copy := MetadataCopy(str(disk), str(disk.parent), "me")).update(1, verify=True)
    return copy


def test_a_copy_that_could_not_be_read_once_is_not_given_up(tmp_path):
    old = copy_to(tmp_path / "old", WHOLE)
    new = copy_to(tmp_path / "new", WHOLE.replace(b'"pin"', b'"pen"'))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(old, "_is_intact", lambda *_: False)
        old.update(2, verify=True)
    assert old.has_more_than(new)
    old.update(3, verify=True)
    kept = old.manifest.files[BEFORE_LOSS[CATALOG]]
    assert kept.is_complete and b"".join(read_entry(str(tmp_path / "old"), kept)) == WHOLE


def test_the_lines_of_older_versions_need_no_checksum(tmp_path):
    assert copy_to(tmp_path / "disk", header_line({}) + RECORD + b"\n").manifest.files[CATALOG].is_complete


@pytest.mark.parametrize("name", JOURNALS)
@pytest.mark.parametrize("filler", [b"\x00", b"\xff"])
@pytest.mark.parametrize("part", [slice(-10), slice(-10, None), slice(None)], ids=["start", "end", "all"])
def test_erased_bytes_do_not_replace_the_copy(tmp_path, name, filler, part):
    copy_to(disk := tmp_path / "disk", journal := bytearray(JOURNALS[name]), name)
    journal[part] = filler * len(journal[part])
    (tmp_path / name).write_bytes(journal)
    (copy := MetadataCopy(str(disk), str(tmp_path), "me")).update(2, verify=True)
    assert b"".join(read_entry(str(disk), copy.manifest.files[BEFORE_LOSS[name]])) == JOURNALS[name]


@pytest.mark.parametrize("name", JOURNALS)
def test_a_line_that_is_being_written_is_no_damage(tmp_path, name):
    for missing in range(1, 40):
        assert copy_to(tmp_path / str(missing), JOURNALS[name][:-missing], name).manifest.files[name].is_complete
