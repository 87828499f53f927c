"""Master keys: wrapping, names, the text form, its encryption, and the rows in the ledger."""

import base64

import pytest

from p2pfs import errors
from p2pfs.buckets.master_keys import escrow, key_text, registry, wrapping
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.registry import Registry
from p2pfs.formats.crypt import key_export, keys
from p2pfs.ledger.rows import Row, Txn

A, B, C = Key("default", 1, bytes(range(32))), Key("app", 2, b"b" * 32), Key("default", 1, b"c" * 32)


def test_wrapping_is_rfc_3394() -> None:
    object_key = bytes.fromhex("00112233445566778899AABBCCDDEEFF000102030405060708090A0B0C0D0E0F")  # section 4.6
    seal = wrapping.wrap(A.material, object_key)
    assert base64.b64decode(seal["wrapped"]).hex().upper() == (
        "28C9F404C4B810F4CBCCB35CFB87F8263F5786E2D80ED326CBC7F0E71A99F43BFB988B9B7A02DD21"
    )
    assert seal["master"] == "acbabed653f5c1a9ddfda81d7bbd3e9a"  # from `openssl dgst -mac HMAC`
    assert wrapping.unwrap(A.material, seal) == object_key
    for material, damaged in ((B.material, seal), *((A.material, {"wrapped": it}) for it in ("", "!", 1, "QUFB"))):
        with pytest.raises(errors.Corrupt):
            wrapping.unwrap(material, damaged)


@pytest.mark.parametrize(("key_id", "name"), [
    ("app", "app"), ("arn:aws:kms:app", "app"), ("arn:aws:kms:us-east-1:123:key/app", "app"), ("alias/a/b", "a/b"),
    ("arn:aws:kms:us-east-1:123:alias/app", "app"), ("alias/aws/s3", "default"),
    *((it, None) for it in ("", "a b", "a\n", "ü", "-a", "a" * 129, "alias/alias/a", "arn:aws:s3:::a")),
])
def test_key_ids(key_id: str, name: str | None) -> None:
    if name is None:
        with pytest.raises(errors.UsageError):
            wrapping.key_name(key_id)
    else:
        assert wrapping.key_name(key_id) == wrapping.key_name(name) == name


def test_a_changed_byte_costs_at_most_one_key() -> None:
    text = key_text.encode([A, B])
    assert key_text.parse(text) == key_text.parse(b"\xef\xbb\xbf" + text.replace(b"\n", b"\r\n")) == ([A, B], True)
    for index in range(len(text)):
        parsed = key_text.parse(text[:index] + b"\0" + text[index + 1 :])
        assert not parsed.is_intact and parsed.keys and {it.material for it in parsed.keys} <= {A.material, B.material}
        assert not key_text.parse(text[: min(index, len(text) - 2)]).is_intact
    assert repr(B.material) not in repr(B)


def test_an_export_needs_its_passphrase(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "SCRYPT_LOG_N", keys.MIN_SCRYPT_LOG_N)
    text = key_text.encode([A])
    data = key_export.encrypt(text, b"right")
    assert key_export.is_encrypted(data) and not key_export.is_encrypted(text) and not key_text.parse(data).keys
    assert key_export.decrypt(data.replace(b"\n", b"\r\n"), b"right") == text
    for damaged, passphrase in ((data, b"wrong"), (data[:-9], b"right"), (data.replace(b" 14 ", b" 99 "), b"right")):
        with pytest.raises(errors.Corrupt):
            key_export.decrypt(damaged, passphrase)


def applied(*changes: Txn) -> Registry:
    rows = {row_key: Row(row_key, 1, value) for change in changes for row_key, value in change.rows}.values()
    kinds = registry.NAME_KIND, *registry.ESCROW_KINDS
    return Registry(*([it for it in rows if it.row_key.kind == kind and it.value] for kind in kinds))


def test_an_imported_version_does_not_displace_the_current_one(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Registry().addition([A], 5, is_current=True, is_exported=False)
    second = applied(first).addition([C], 6, is_current=False, is_exported=True)
    both = applied(first, second)
    assert [(it.fingerprint, it.number) for it in both.kept()] == [(A.fingerprint, 1), (C.fingerprint, 2)]
    assert both.existing("default")[2:] == (A.fingerprint, 2, False)
    assert A.material.hex() not in str(first)
    monkeypatch.setattr(registry, "MAX_VERSIONS", 2)
    with pytest.raises(errors.Refused, match="can have 2 versions"):
        both.addition([B], 7, is_current=True, is_exported=False)


def test_many_versions_are_registered_by_one_transaction() -> None:
    both = applied(Registry().addition([A, C, B, A], 5, is_current=False, is_exported=True))
    assert [(it.fingerprint, it.number) for it in both.in_use("default")] == [(A.fingerprint, 1), (C.fingerprint, 2)]
    assert (both.existing("default").current, both.existing(B.name).current) == (A.fingerprint, B.fingerprint)


def test_a_number_is_not_used_twice_after_the_loss_of_a_name() -> None:
    first = Registry().addition([A], 5, is_current=True, is_exported=False)
    damaged = Txn(tuple(row for row in first.rows if row[0].kind == registry.VERSION_KIND))
    second = applied(damaged).addition([C], 6, is_current=True, is_exported=False)
    assert [it.number for it in applied(damaged, second).kept()] == [1, 2]


def foreign(key: Key, *recovery_keys: bytes) -> registry.Version:
    return registry.Version(key.fingerprint, key.name, 1, 0, escrow=escrow.wraps(key.material, recovery_keys))


def test_an_escrow_opens_only_with_its_key_and_to_its_fingerprint() -> None:
    one, other = escrow.recovery_key(b"one"), escrow.recovery_key(b"other")
    assert foreign(A, one).opened([other, one]) == Key(A.name, 1, A.material)
    assert foreign(A, one).opened([other]) is None
    assert foreign(A, one)._replace(fingerprint=B.fingerprint).opened([one]) is None


def test_at_the_limit_only_unused_foreign_versions_make_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "MAX_VERSIONS", 2)
    first = Registry().foreign_addition([foreign(A), foreign(B)], ())
    assert applied(first).foreign_addition([foreign(C)], [A.fingerprint, B.fingerprint]) is None
    second = applied(first).foreign_addition([foreign(C)], [A.fingerprint])
    assert applied(first, second).foreign.keys() == {A.fingerprint, C.fingerprint}
    registered = applied(first, second).addition([A], 5, is_current=False, is_exported=False)
    assert applied(first, second, registered).foreign.keys() == {C.fingerprint}
