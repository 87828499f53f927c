"""Tests HTTP tokens: they verify with their key until they expire; others are rejected without being quoted."""

import base64
import hashlib
import hmac

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.protocol.rights import ROLES

KEY, OTHER = b"k" * 32, b"o" * 32
TEXT, TOKEN = tokens.issue(KEY, "store", 1_800_000_000, bytes(range(20)))


@given(st.sampled_from(list(ROLES)), st.integers(1, 2**40 - 1), st.binary(min_size=20, max_size=20))
def test_round_trip(role: str, expires: int, id_bytes: bytes) -> None:
    text, made = tokens.issue(KEY, role, expires, id_bytes)
    assert len(text) <= 128
    assert tokens.verify([OTHER, KEY], text, expires - 1) == made
    assert (made.role, made.expires, tokens.id_bytes(made.id)) == (role, expires, id_bytes)


def sign_raw(head: bytes) -> str:
    """Return a validly signed token that begins with these bytes."""
    body = head + bytes.fromhex("006b49d200") + bytes(range(20))
    mac = hmac.digest(KEY, body, hashlib.sha256)[:16]
    return tokens.PREFIX + base64.b32encode(body + mac).decode().rstrip("=").lower()


def test_format_is_stable() -> None:
    assert sign_raw(b"\x01\x01") == TEXT


@pytest.mark.parametrize("head", [b"\x03\x01", b"\x01\x04"])
def test_unknown_version_or_role_is_rejected(head: bytes) -> None:
    with pytest.raises(errors.IdentityRefused):
        tokens.verify([KEY], sign_raw(head), 0)


@pytest.mark.parametrize("at", range(len(TEXT)))
def test_another_character_at_any_place_is_refused(at: int) -> None:
    for char in set("abcdefghijklmnopqrstuvwxyz234567-=A!é") - {TEXT[at]}:
        with pytest.raises(errors.IdentityRefused) as refused:
            tokens.verify([KEY], TEXT[:at] + char + TEXT[at + 1 :], 0)
        assert TEXT[20:40] not in str(refused.value)


def test_wrong_key_and_expiry_are_rejected() -> None:
    for keys, now in (([OTHER], 0), ([], 0), ([KEY], TOKEN.expires)):
        with pytest.raises(errors.IdentityRefused):
            tokens.verify(keys, TEXT, now)
