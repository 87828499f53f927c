"""Damaged files never cause a node to silently use a different key or secret."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.access.fallback_secret import load_own_secret
from p2pfs.access.node_identity import KEY_FILE, Identity
from p2pfs.metadata_copy.disk_copy import OWN_SECRET, SECRET_COPY


@pytest.mark.parametrize("name", [OWN_SECRET, SECRET_COPY])
def test_the_own_secret_survives_damage_to_one_copy(tmp_path: Path, name: str) -> None:
    secret, path = load_own_secret(tmp_path), tmp_path / name
    whole = path.read_bytes()
    for content in (b"", whole[:20], whole[:20] + bytes([whole[20] ^ 1]) + whole[21:], b"\xff" + whole[1:], None):
        path.unlink() if content is None else path.write_bytes(content)
        assert (load_own_secret(tmp_path), path.read_bytes()) == (secret, whole)


def test_a_secret_that_an_operator_put_back_is_not_destroyed(tmp_path: Path) -> None:
    load_own_secret(tmp_path)
    (tmp_path / OWN_SECRET).write_text("1" * 64 + "\n")
    load_own_secret(tmp_path)
    assert [path.read_text() for path in (tmp_path / "quarantine").iterdir()] == ["1" * 64 + "\n"]


def test_no_new_secret_takes_the_place_of_two_damaged_copies(tmp_path: Path) -> None:
    load_own_secret(tmp_path)
    for name in (OWN_SECRET, SECRET_COPY):
        (tmp_path / name).write_bytes(b"")
    with pytest.raises(errors.Refused, match="damaged"):
        load_own_secret(tmp_path)


def test_a_changed_key_is_refused(tmp_path: Path) -> None:
    path = tmp_path / KEY_FILE
    Identity._load_or_create_key(path, str)
    pem = bytearray(path.read_bytes())
    pem[70] = ord("B" if pem[70] == ord("A") else "A")
    path.write_bytes(pem)
    with pytest.raises(errors.Refused, match="does not match the id"):
        Identity._load_or_create_key(path, str)
