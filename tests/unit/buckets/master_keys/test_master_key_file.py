"""The file of master keys loses no key: not to damage, an old copy or a move."""

import os
import stat
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.master_key_file import load, move, save

A, B = Key("a", 1, b"a" * 32), Key("b", 1, b"b" * 32)
BOTH = {A.fingerprint: A, B.fingerprint: B}


def test_a_write_keeps_what_either_copy_has(tmp_path: Path) -> None:
    file, copy = tmp_path / "keys", tmp_path / "keys.copy"
    assert save(file, []) == {} and not list(tmp_path.iterdir())
    save(file, [A])
    old = file.read_bytes()
    assert save(file, [B]) == BOTH
    for path in (file, copy):
        path.write_bytes(old)
        assert load(file) == save(file, []) == BOTH and file.read_bytes() == copy.read_bytes()
        path.chmod(0o644)
        save(file, [])
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert save(file, [A], erased={A.fingerprint}) == load(file) == {B.fingerprint: B}


def test_a_damaged_file_is_kept(tmp_path: Path) -> None:
    file = tmp_path / "keys"
    save(file, [A, B])
    damaged = file.read_bytes().replace(b"6161", b"6160", 1)
    file.write_bytes(damaged)
    (tmp_path / "keys.copy").unlink()
    assert save(file, []) == {B.fingerprint: B}
    assert [it.read_bytes() for it in tmp_path.glob("keys.damaged-*")] == [damaged]


def test_what_cannot_be_read_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "large").write_bytes(bytes(2**21))
    (tmp_path / "secret").write_text("0f" * 32)
    descriptors = len(os.listdir("/proc/self/fd"))
    for name in ("folder", "large", "secret", "unmounted/keys"):
        with pytest.raises(errors.Refused):
            save(tmp_path / name, [A])
        assert load(tmp_path / name) == {}
    assert sorted(it.name for it in tmp_path.iterdir()) == ["folder", "large", "secret"]
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_a_move_deletes_only_what_is_saved_elsewhere(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "disk" / "new"
    save(old, [A])
    (tmp_path / "link").symlink_to(old)
    move(old, tmp_path / "link")
    with pytest.raises(errors.Refused):
        move(old, new)
    assert load(old) == {A.fingerprint: A}
    new.parent.mkdir()
    save(new, [B])
    damaged = old.read_bytes() + b"?"
    for name in ("old.copy", "old.temp"):
        (tmp_path / name).write_bytes(damaged)
    move(old, new)
    assert load(new) == BOTH and not list(tmp_path.glob("old*"))
    assert [it.read_bytes() for it in new.parent.glob("new.copy.damaged-*")] == [damaged]
