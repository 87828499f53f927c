"""`disk add`, `disk replace` and `https on` change one option of a file that a person maintains."""

import os
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.config import load
from p2pfs.setup import config_file

DISKS = "storage.disks"
DEFAULT = (Path(__file__).parents[3] / "conf/node.ini").read_text()


def test_only_the_line_of_the_disks_changes():
    changed = config_file.with_option(DEFAULT, DISKS, ["/mnt/a/p2pfs", "/mnt/b/p2pfs"], "node.ini")
    assert changed == DEFAULT.replace("\ndisks =\n", "\ndisks = /mnt/a/p2pfs, /mnt/b/p2pfs\n") != DEFAULT


@pytest.mark.parametrize(("before", "after"), [
    ("[storage]\n# disks = /x\nDISKS: /{a,b}\n; why\nhash = blake3",
     "[storage]\n# disks = /x\ndisks = /a, /c\n; why\nhash = blake3"),
    ("[storage]\ndisks =\n  # bay 1\n  /a,\n\n  # bay 2\n  /b\n# next\n[log]\nlevel = info\n",
     "[storage]\ndisks = /c\n  # bay 1\n  /a,\n\n  # bay 2\n# next\n[log]\nlevel = info\n"),
    ('[storage]\ndisks = [\n"/a",\n"/b"\n]\n', "[storage]\ndisks = /a, /c\n"),
    ("[storage] # mine\n  hash = blake3\n", "[storage] # mine\n  disks = /a, /c\n  hash = blake3\n"),
    ("[log]\nlevel = info", "[log]\nlevel = info\n[storage]\ndisks = /a, /c\n"),
])
def test_comments_stay_with_what_they_describe(before, after):
    assert config_file.with_option(before, DISKS, ["/a", "/c"], "node.ini") == after


@pytest.mark.parametrize(("text", "disk"), [
    ("# some other file\n", "/a"), ("root:x:0:0", "/a"), (DEFAULT, "/a,/b"), (DEFAULT, "/a\nmax_pins = 1"),
], ids=["empty", "foreign", "comma", "newline"])
def test_nothing_is_written_that_would_be_misread(tmp_path, text, disk):
    (path := tmp_path / "node.ini").write_text(text)
    with pytest.raises(errors.UsageError), config_file.locked(str(path)) as file:
        config_file.write_option(file, DISKS, [disk])
    assert path.read_text() == text and os.listdir(tmp_path) == ["node.ini"]


def test_the_file_keeps_its_link_owner_and_mode(tmp_path):
    (real := tmp_path / "real.ini").write_text(DEFAULT)
    (link := tmp_path / "node.ini").symlink_to(real)
    real.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(real, 1234, 5678)
    before = real.stat()
    with config_file.locked(str(link)) as file:
        config_file.write_option(file, DISKS, ["/a"])
    after = real.stat()
    assert link.is_symlink() and load(link, environ={}).storage.disks == (Path("/a"),)
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


def test_a_list_that_is_overridden_has_no_file(tmp_path):
    (path := tmp_path / "node.ini").write_text(DEFAULT)
    assert load(path, ["log.level=debug"], {}).disks_file == path
    assert load(path, ["storage.disks=/a"], {}).disks_file is None
    assert load(path, [], {"P2PFS_STORAGE_DISKS": "/a"}).disks_file is None
