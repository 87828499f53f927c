"""Tests that invitation tokens round-trip, and that any other text is rejected."""

import base64
import contextlib
import hashlib
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.net import certificates
from p2pfs.protocol.invitation import (
    MAX_TEXT,
    PREFIX,
    InvitationToken,
    format_token,
    id_of_server_name,
    parse_token,
    server_name,
)

ADDRESSES = st.builds(
    "{}:{}".format,
    st.from_regex(r"[0-9A-Za-z._-]{1,253}", fullmatch=True) | st.just("[2001:db8::1]"), st.integers(1, 65535),
)
TOKENS = st.builds(
    InvitationToken, ADDRESSES, st.binary(min_size=16, max_size=16).map(bytes.hex), st.integers(0, 2**40 - 1),
    st.binary(min_size=16, max_size=16),
)
TOKEN = InvitationToken("10.0.0.1:4801", "8dca759e7f10e3968dca759e7f10e396", 1_800_000_000, bytes(range(16)))
TEXT = format_token(TOKEN)


def encode_raw(body: bytes) -> str:
    """Encode arbitrary bytes as a token with a valid checksum."""
    checksum = hashlib.sha256(b"p2pfs invitation" + body).digest()[:4]
    return PREFIX + base64.b32encode(body + checksum).decode().rstrip("=").lower()


def body_of(text: str) -> bytes:
    digits = text.removeprefix(PREFIX).upper()
    return base64.b32decode(digits + "=" * (-len(digits) % 8))[:-4]


@given(TOKENS)
def test_round_trip(token: InvitationToken) -> None:
    text = format_token(token)
    assert len(text) <= MAX_TEXT
    assert set(text) <= set(string.ascii_lowercase + string.digits + "-")
    assert parse_token(text) == token


def test_format_is_stable() -> None:
    # Version, 5 bytes of expiry, half a fingerprint, the secret, the address, and 4 bytes of SHA-256.
    fields = [b"\x01", bytes.fromhex("006b49d200"), bytes.fromhex(TOKEN.cluster), bytes(range(16)), b"10.0.0.1:4801"]
    assert encode_raw(b"".join(fields)) == TEXT


@pytest.mark.parametrize("text", [TEXT.upper(), f"  {TEXT}\n", f"{TEXT[:40]}\n  {TEXT[40:]}"])
def test_case_and_line_breaks_are_ignored(text: str) -> None:
    assert parse_token(text) == TOKEN


@pytest.mark.parametrize(
    "form", ["\ufeff{}\r\n", '"{}"', "\u201c{}\u201d.", "`{}`", "p2pfs-node join {}", "p2pfs-node join {} --listen=a:1"]
)
def test_surrounding_text_is_ignored(form: str) -> None:
    assert parse_token(form.format(TEXT)) == TOKEN


@pytest.mark.parametrize("at", range(len(TEXT)))
def test_another_character_at_any_place_is_refused(at: int) -> None:
    for char in set("abcdefghijklmnopqrstuvwxyz234567-=0!é") - {TEXT[at]}:
        with pytest.raises(errors.Refused):
            parse_token(TEXT[:at] + char + TEXT[at + 1 :])


@pytest.mark.parametrize("at", range(len(TEXT)))
def test_a_missing_doubled_or_swapped_character_is_refused(at: int) -> None:
    for wrong in (TEXT[:at], TEXT[:at] + TEXT[at + 1 :], TEXT[:at] + TEXT[at] + TEXT[at:],
                  TEXT[:at] + TEXT[at + 1 : at + 2] + TEXT[at] + TEXT[at + 2 :]):
        if not wrong.endswith(TEXT):
            with pytest.raises(errors.Refused):
                parse_token(wrong)


@given(st.text(max_size=700) | st.text("abcdefghijklmnopqrstuvwxyz234567", max_size=700).map(PREFIX.__add__))
def test_any_text_is_refused_and_not_quoted(text: str) -> None:
    def refusal(text: str) -> str:
        with pytest.raises(errors.Refused) as refused:
            parse_token(text)
        return str(refused.value)

    assert refusal(text) in (refusal(""), refusal(PREFIX))


@given(st.binary(max_size=400))
def test_any_bytes_with_a_right_checksum_are_a_token_or_refused(body: bytes) -> None:
    with contextlib.suppress(errors.Refused):
        assert format_token(parse_token(encode_raw(body))) == encode_raw(body)


@pytest.mark.parametrize("address", [b"", b"here", b"here:0", b"here:65536", b"he re:1", b"\xff:1", b"a:1\n", b"[:1"])
def test_invalid_address_is_rejected(address: bytes) -> None:
    with pytest.raises(errors.Refused):
        parse_token(encode_raw(body_of(TEXT)[: -len(TOKEN.address)] + address))


def test_later_version_is_reported() -> None:
    with pytest.raises(errors.Refused, match="has format 2"):
        parse_token(encode_raw(b"\x02" + body_of(TEXT)[1:]))


def test_repr_hides_secret() -> None:
    assert TOKEN.secret.hex() not in repr(TOKEN)
    assert repr(TOKEN.secret) not in repr(TOKEN)


@given(st.integers(0, len(body_of(TEXT)) - 1), st.integers(1, 255))
def test_altered_token_derives_another_authority(at: int, bits: int) -> None:
    body = bytearray(body_of(TEXT))
    body[at] ^= bits
    altered = certificates.derive_authority(encode_raw(bytes(body)), certificates.INVITATION)
    assert altered.id != certificates.derive_authority(TEXT, certificates.INVITATION).id


def test_invitation_and_cluster_authorities_differ() -> None:
    invitation = certificates.derive_authority(TEXT, certificates.INVITATION)
    cluster = certificates.derive_authority(TEXT)
    assert invitation.id != cluster.id


@given(st.text() | st.from_regex(r"[a-z2-7]{32}\.join\.p2pfs\.invalid"))
def test_any_server_name_parses_or_is_none(name: str) -> None:
    id = id_of_server_name(name)
    assert id is None or server_name(id) == name


def test_server_name_round_trip() -> None:
    id = certificates.derive_authority(TEXT, certificates.INVITATION).id
    assert id_of_server_name(server_name(id)) == id
