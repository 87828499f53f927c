"""A damaged journal in `data_dir` does not displace its last complete copy."""

import pytest

from p2pfs.store.disks.metadata_copy import BEFORE_LOSS, CATALOG, MetadataCopy, read_entry
from p2pfs.store.json_checksum import add_checksum
from p2pfs.store.meta.catalog_dump import header_line

RECORD = b'{"name":"pin"}'
WHOLE = header_line({}) + add_checksum(RECORD) + b"\n"


def copy_to(disk, journal):
    disk.mkdir()
    (disk.parent / "format").write_text("1")
    (disk.parent / CATALOG).write_bytes(journal)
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
