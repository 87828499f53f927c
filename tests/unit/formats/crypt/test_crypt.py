"""Tests the encryption format against Tink's output and key derivation against published vectors, and fuzzes the
parsers.
"""

import contextlib
import hashlib
import json
from pathlib import Path

import pytest
from Crypto.Cipher import AES
from Crypto.Hash import SHA256
from Crypto.Protocol.KDF import HKDF
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.crypt import directory_index, is_link, keys, segments, without_key
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.segments import HEADER_BYTES, SEGMENT_BYTES, TAG_BYTES, Cipher
from p2pfs.formats.ipld.cid import CID

CASES = json.loads((Path(__file__).parents[3] / "vectors" / "crypt" / "tink.json").read_text())["cases"]
FIRST_CAPACITY, CAPACITY = segments.capacity(0), segments.capacity(1)
EDGES = [
    0,
    1,
    FIRST_CAPACITY - 1,
    FIRST_CAPACITY,
    FIRST_CAPACITY + 1,
    FIRST_CAPACITY + CAPACITY - 1,
    FIRST_CAPACITY + CAPACITY,
    FIRST_CAPACITY + CAPACITY + 1,
    FIRST_CAPACITY + 2 * CAPACITY,
]
SIZES = st.one_of(st.sampled_from(EDGES), st.integers(0, FIRST_CAPACITY + 3 * CAPACITY))
KEY = bytes(range(32))
HEADER = segments.new_header(bytes(range(39)))
SCRATCH = memoryview(bytearray(SEGMENT_BYTES))
CID_TEXT = "bafkreifzjut3te7nhyekklss27nh3k72ysco7y32koao5eei66wof36n5e"


def encrypt(cipher: Cipher, plain: bytes) -> bytes:
    return b"".join(
        bytes(cipher.encrypt(segment, plain[segment.start : segment.start + segment.length], SCRATCH))
        for segment in segments.segments(len(plain))
    )


def decrypt(cipher: Cipher, ciphertext: bytes, start: int = 0, stop: int | None = None) -> bytes:
    size = segments.plaintext_size(len(ciphertext))
    output, begin = b"", 0
    for count, segment in enumerate(segments.segments(size, start, stop)):
        begin = segment.start if not count else begin
        piece = memoryview(ciphertext)[segment.cipher_start : segment.cipher_start + segment.cipher_length]
        output += bytes(cipher.decrypt(segment, piece, SCRATCH))
    return output[max(0, start - begin) : None if stop is None else max(0, stop - begin)]


def sample_data(size: int) -> bytes:
    return hashlib.shake_128(b"p2pfs vector").digest(size)


# --- the format --------------------------------------------------------------------------------------

@pytest.mark.trouble
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case['size']}-{case['context']}")
def test_matches_tink(case: dict[str, str]) -> None:
    key, header, context = bytes.fromhex(case["key"]), bytes.fromhex(case["header"]), case["context"].encode()
    ciphers = [
        Cipher(key, header, context),
        *([directory_index.IndexCipher(key, header)] if context == directory_index.CONTEXT else []),
    ]
    for cipher in ciphers:
        agrees_with_tink(cipher, case)


def agrees_with_tink(cipher: Cipher, case: dict[str, str]) -> None:
    plain = sample_data(int(case["size"]))
    ciphertext = encrypt(cipher, plain)
    assert len(ciphertext) == case["sealed_size"] == segments.ciphertext_size(len(plain))
    assert hashlib.sha256(ciphertext).hexdigest() == case["sealed_sha256"]
    assert ciphertext.hex() == case.get("sealed", ciphertext.hex())
    assert decrypt(cipher, ciphertext) == plain


def reference_encrypt(key: bytes, header: bytes, context: bytes, plain: bytes) -> bytes:
    """Encrypt a whole stream from the specification alone, with an AES, GCM and HKDF independent of OpenSSL."""
    derived = HKDF(key, 32, header[1:33], SHA256, context=context)
    step = SEGMENT_BYTES - TAG_BYTES
    text = bytes(HEADER_BYTES) + plain
    pieces = [text[at : at + step] for at in range(0, len(text), step)]
    pieces[0] = pieces[0][HEADER_BYTES:]
    ciphertext = header
    for number, piece in enumerate(pieces):
        nonce = header[33:] + number.to_bytes(4, "big") + bytes([number == len(pieces) - 1])
        ciphertext += b"".join(AES.new(derived, AES.MODE_GCM, nonce=nonce).encrypt_and_digest(piece))
    return ciphertext


@pytest.mark.parametrize("form", ["\ufeff{}\r\n", '"{}"', "<{}>", "({}).", "\u201c{}\u201d,"])
def test_link_parses_with_pasted_punctuation(form: str) -> None:
    link = EncryptedLink(CID.parse(CID_TEXT), ("a b",), "key-file", bytes(keys.ROOT_SALT_BYTES))
    assert is_link(form.format(link))
    assert EncryptedLink.parse(form.format(link)) == link


@pytest.mark.parametrize("form", ["{}", "{}\n", "\ufeff{}\r\n"])
def test_a_key_file_as_any_editor_saves_it(form: str) -> None:
    assert keys.parse_key_file(form.format("0F" * 32).encode()) == b"\x0f" * 32


@pytest.mark.trouble
@given(
    st.binary(min_size=32, max_size=32), st.binary(min_size=39, max_size=39), st.binary(max_size=40),
    st.sampled_from([0, 1, 1000, SEGMENT_BYTES - 57, SEGMENT_BYTES - 56, SEGMENT_BYTES - 55, 2 * SEGMENT_BYTES + 3]),
)
def test_matches_pycryptodome(key: bytes, random: bytes, context: bytes, size: int) -> None:
    header = bytes([HEADER_BYTES]) + random
    ciphertext = reference_encrypt(key, header, context, sample_data(size))
    assert encrypt(Cipher(key, header, context), sample_data(size)) == ciphertext
    assert decrypt(Cipher(key, header, context), ciphertext) == sample_data(size)


@given(SIZES)
def test_segments_cover_a_stream_and_its_size_is_known(size: int) -> None:
    parts = list(segments.segments(size))
    assert sum(segment.length for segment in parts) == size
    assert [segment.is_last for segment in parts] == [False] * (len(parts) - 1) + [True]
    assert [segment.start for segment in parts[1:]] == [segment.start + segment.length for segment in parts[:-1]]
    assert sum(segment.cipher_length for segment in parts) == segments.ciphertext_size(size)
    assert segments.plaintext_size(segments.ciphertext_size(size)) == size


@given(SIZES, st.integers(0, FIRST_CAPACITY + 3 * CAPACITY), st.integers(0, FIRST_CAPACITY + 3 * CAPACITY))
def test_a_range_takes_only_the_segments_that_it_touches(size: int, start: int, length: int) -> None:
    parts = list(segments.segments(size, start, start + length))
    assert parts[0].start <= min(start, size)
    assert start + length <= parts[-1].start + parts[-1].length or parts[-1].is_last
    assert all(segment.start < start + length for segment in parts[1:])
    assert parts[0].start + parts[0].length > start or parts[0].is_last


@given(st.integers(0, 2**43))
def test_a_size_that_no_stream_has_is_refused(sealed: int) -> None:
    try:
        assert segments.ciphertext_size(segments.plaintext_size(sealed)) == sealed
    except errors.Corrupt:
        rest = sealed % SEGMENT_BYTES
        assert sealed < HEADER_BYTES + TAG_BYTES or 0 < rest <= TAG_BYTES


def test_every_flipped_byte_and_every_cut_is_found() -> None:
    ciphertext = encrypt(Cipher(KEY, HEADER), b"a small file")
    for at in range(len(ciphertext)):
        changed = ciphertext[:at] + bytes([ciphertext[at] ^ 1]) + ciphertext[at + 1 :]
        with pytest.raises(errors.Corrupt):
            decrypt(Cipher(KEY, changed[:HEADER_BYTES]), changed)
    for cut in [ciphertext[:at] for at in range(len(ciphertext))] + [ciphertext + b"\0", ciphertext + ciphertext]:
        with pytest.raises(errors.Corrupt):
            decrypt(Cipher(KEY, cut[:HEADER_BYTES]), cut)


THREE = encrypt(Cipher(KEY, HEADER), sample_data(FIRST_CAPACITY + CAPACITY + 100))
PARTS = [THREE[:SEGMENT_BYTES], THREE[SEGMENT_BYTES : 2 * SEGMENT_BYTES], THREE[2 * SEGMENT_BYTES :]]


@pytest.mark.parametrize(
    "sealed",
    [
        pytest.param(PARTS[0] + PARTS[1], id="last segment cut"),
        pytest.param(PARTS[0], id="all but the first cut"),
        pytest.param(PARTS[0] + PARTS[2], id="middle cut"),
        pytest.param(PARTS[0] + PARTS[1] + PARTS[1] + PARTS[2], id="twice"),
        pytest.param(PARTS[1] + PARTS[0] + PARTS[2], id="swapped"),
        pytest.param(PARTS[0] + PARTS[1] + PARTS[2][:-20], id="last one shortened"),
        pytest.param(PARTS[0] + PARTS[1] + PARTS[2] + bytes(100), id="extended"),
        pytest.param(
            encrypt(Cipher(bytes(32), HEADER), sample_data(FIRST_CAPACITY + CAPACITY + 100)), id="another key's"
        ),
        pytest.param(
            PARTS[0]
            + encrypt(Cipher(KEY, segments.new_header(bytes(39))), sample_data(FIRST_CAPACITY + CAPACITY + 100))[
                SEGMENT_BYTES:
            ],
            id="rest of another stream of the key",
        ),
    ],
)
def test_segments_decrypt_only_at_their_position(sealed: bytes) -> None:
    with pytest.raises(errors.Corrupt):
        decrypt(Cipher(KEY, HEADER), sealed)


def test_modified_index_is_detected() -> None:
    ciphertext = bytearray(encrypt(directory_index.IndexCipher(KEY, HEADER), b"names"))
    assert decrypt(directory_index.IndexCipher(KEY, HEADER), bytes(ciphertext)) == b"names"
    ciphertext[HEADER_BYTES] ^= 1
    with pytest.raises(errors.Corrupt):
        decrypt(directory_index.IndexCipher(KEY, HEADER), bytes(ciphertext))


def test_the_context_is_part_of_the_key() -> None:
    with pytest.raises(errors.Corrupt):
        decrypt(Cipher(KEY, HEADER), encrypt(Cipher(KEY, HEADER, directory_index.CONTEXT), b"x"))


def test_failed_decryption_clears_buffer() -> None:
    ciphertext = bytearray(encrypt(Cipher(KEY, HEADER), b"secret words"))
    ciphertext[-1] ^= 1
    out = memoryview(bytearray(100))
    with pytest.raises(errors.Corrupt):
        Cipher(KEY, HEADER).decrypt(next(segments.segments(12)), memoryview(ciphertext), out)
    assert bytes(out) == bytes(100)


@pytest.mark.trouble
@given(SIZES, st.data())
def test_ranges_equal_slices(size: int, data: st.DataObject) -> None:
    plain = sample_data(size)
    start = data.draw(st.integers(0, size))
    stop = data.draw(st.integers(start, size))
    assert decrypt(Cipher(KEY, HEADER), encrypt(Cipher(KEY, HEADER), plain), start, stop) == plain[start:stop]


def test_size_over_tink_limit_is_refused() -> None:
    max_size = segments.MAX_SEGMENTS * (SEGMENT_BYTES - TAG_BYTES) - HEADER_BYTES
    assert segments.plaintext_size(segments.ciphertext_size(max_size)) == max_size
    with pytest.raises(errors.Refused):
        segments.ciphertext_size(max_size + 1)


# --- keys --------------------------------------------------------------------------------------------

def test_hkdf_is_that_of_rfc_5869() -> None:
    salt, info = bytes(range(13)), bytes.fromhex("f0f1f2f3f4f5f6f7f8f9")
    assert segments.hkdf(b"\x0b" * 22, 42, salt, info) == bytes.fromhex(  # the RFC's first test case
        "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865"
    )


def test_keys_of_a_key_file_and_a_passphrase_stay_as_they_were() -> None:
    # Stored data must stay readable: these are the keys that commit 2295955 derived.
    assert keys.key_from_file(bytes(range(32)), b"salt" * 4).hex() == (
        "55992ad6e8e018a2eca503e791359ce13c7f3928259d39bd46d0a1110de64cb2"
    )
    assert keys.key_from_passphrase(b"correct horse", b"salt" * 4, 14).hex() == (
        "d6275182eea7b3be2c963b74d39a3905b953295ec9ba5d073c64fa6975a75ca6"
    )


def test_scrypt_is_that_of_rfc_7914() -> None:
    # The first half of the RFC's third vector: r = 8, p = 1, N = 2^14.
    assert keys.key_from_passphrase(b"pleaseletmein", b"SodiumChloride", 14).hex() == (
        "7023bdcb3afd7348461c06cd81fd38ebfda8fbba904f8e3ea9b543f6545da1f2"
    )


@pytest.mark.parametrize("log_n", [0, 13, 21, 99])
def test_scrypt_cost_is_bounded(log_n: int) -> None:
    with pytest.raises(errors.UsageError):
        keys.key_from_passphrase(b"x", bytes(16), log_n)


def test_key_files_are_raw_or_hex() -> None:
    assert keys.parse_key_file(KEY) == KEY
    assert keys.parse_key_file(KEY.hex().encode() + b"\n") == keys.parse_key_file(KEY.hex().upper().encode()) == KEY
    for wrong in (b"", KEY[:-1], KEY + b"\n", KEY.hex().encode() + b"\n0", b"g" * 64, KEY.hex().encode()[:-2]):
        with pytest.raises(errors.UsageError) as refused:
            keys.parse_key_file(wrong)
        assert KEY.hex()[:8] not in str(refused.value)


def test_derived_keys_are_distinct() -> None:
    salt = bytes(16)
    derived = [
        keys.key_from_file(KEY, salt),
        keys.key_from_file(KEY, bytes(15) + b"\1"),
        keys.convergent_key(KEY, salt),
        keys.convergent_key(KEY, bytes(15) + b"\1"),
        keys.convergent_key(bytes(32), salt),
    ]
    assert len(set(derived)) == len(derived)
    assert keys.convergent_header(derived[2]) != keys.convergent_header(derived[3])


# --- links -------------------------------------------------------------------------------------------

NAMES = st.text(st.characters(exclude_characters="/\0"), min_size=1, max_size=20).filter(lambda n: n not in (".", ".."))
LINKS = st.one_of(
    st.builds(
        EncryptedLink,
        st.just(CID.parse(CID_TEXT)),
        st.lists(NAMES, max_size=3).map(tuple),
        st.just("link"),
        st.binary(min_size=32, max_size=32),
        st.just(0),
    ),
    st.builds(
        EncryptedLink,
        st.just(CID.parse(CID_TEXT)),
        st.lists(NAMES, max_size=3).map(tuple),
        st.just("key-file"),
        st.binary(min_size=16, max_size=16),
        st.just(0),
    ),
    st.builds(
        EncryptedLink,
        st.just(CID.parse(CID_TEXT)),
        st.lists(NAMES, max_size=3).map(tuple),
        st.just("passphrase"),
        st.binary(min_size=16, max_size=16),
        st.integers(1, 99),
    ),
)


@given(LINKS)
def test_link_round_trip(link: EncryptedLink) -> None:
    assert EncryptedLink.parse(str(link)) == link
    assert str(link).partition("#")[2] not in repr(link) + link.public or "#" in "".join(link.path)


@given(st.one_of(
    st.text(), st.text().map(lambda t: f"p2pfs:{CID_TEXT}#k={t}"), st.text().map(lambda t: f"p2pfs:{t}#k=x")
))
def test_anything_is_a_link_or_a_usage_error(text: str) -> None:
    with contextlib.suppress(errors.UsageError):
        assert EncryptedLink.parse(str(EncryptedLink.parse(text))) == EncryptedLink.parse(text)


@pytest.mark.parametrize("fragment", ["k=" + "A" * 42, "k=" + "A" * 42 + "B", "k=" + "A" * 44, "kf", "", "p=17",
                                      "p=017.AAAAAAAAAAAAAAAAAAAAAA", "f=" + "A" * 21, "k=" + "A" * 42 + "=",
                                      "K=" + "A" * 43])
def test_a_link_that_was_mistyped_is_refused_without_its_key(fragment: str) -> None:
    with pytest.raises(errors.UsageError) as refused:
        EncryptedLink.parse(f"p2pfs:{CID_TEXT}#{fragment}")
    assert len(fragment) < 9 or fragment not in str(refused.value)


def test_a_key_is_not_shown() -> None:
    link = f"p2pfs:{CID_TEXT}/a#b#k=xyz"
    assert is_link(link) and without_key(link) == f"p2pfs:{CID_TEXT}/a#b"
    assert [without_key(ref) for ref in ("photos#1", CID_TEXT, "p2pfs:x")] == ["photos#1", CID_TEXT, "p2pfs:x"]
    assert not is_link("notes#k=short") and not is_link("p2pfs") and not is_link(CID.parse(CID_TEXT))


# --- the index ---------------------------------------------------------------------------------------

TREE = [
    IndexRow("file", "a", 3, KEY, number=0), IndexRow("enter", "docs"), IndexRow("enter", "old"),
    IndexRow("file", "a", 5, KEY, number=1),
    IndexRow("leave"), IndexRow("symlink", "up", target="../\udcff"), IndexRow("file", "b", 0, KEY, number=2),
    IndexRow("leave"), IndexRow("enter", "empty"), IndexRow("leave"), IndexRow("file", "old", 7, KEY, number=3),
]


def encode_index(rows: list[IndexRow]) -> bytes:
    return directory_index.header_line() + b"".join(map(directory_index.row_line, rows))


@given(st.integers(1, 50))
def test_index_round_trip_with_any_chunking(step: int) -> None:
    data = encode_index(TREE)
    assert list(directory_index.read_rows(data[at : at + step] for at in range(0, len(data), step))) == TREE


@pytest.mark.parametrize(("path", "row"), [
    (("a",), 0), (("docs",), 1), (("docs", "old"), 2), (("docs", "old", "a"), 3), (("docs", "b"), 6), (("empty",), 8),
    (("old",), 10), (("b",), None), (("docs", "a"), None), (("a", "a"), None), (("empty", "old"), None),
    (("docs", "old", "b"), None),
])
def test_paths_are_found(path: tuple[str, ...], row: int | None) -> None:
    assert directory_index.find(iter(TREE), path) == (None if row is None else TREE[row])


def test_descendants_end_with_the_directory() -> None:
    rows = iter(TREE)
    directory_index.find(rows, ("docs",))
    assert [(depth, row.name) for depth, row in directory_index.descendants(rows)] == [
        (0, "old"), (1, "a"), (0, ""), (0, "up"), (0, "b")
    ]


LINES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.text(max_size=9), st.just("AAAA"), st.just(KEY.hex())),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(st.sampled_from(["dir", "end", "file", "size", "key", "link", "target", "x"]), inner),
    ),
)


@pytest.mark.trouble
@given(st.lists(st.one_of(st.binary(max_size=80), LINES.map(lambda row: json.dumps(row).encode())), max_size=8),
       st.booleans())
def test_any_bytes_are_an_index_or_malformed(lines: list[bytes], has_head: bool) -> None:
    data = (directory_index.header_line() if has_head else b"") + b"\n".join(lines)
    try:
        for row in directory_index.read_rows([data]):
            assert row.kind in ("enter", "leave", "file", "symlink")
    except errors.Malformed:
        pass


@pytest.mark.parametrize("line", [
    {"dir": ".."}, {"dir": "a/b"}, {"dir": ""}, {"dir": "a\0"}, {"dir": "\udcff"}, {"dir": "n" * 256}, {"end": True},
    {"file": "a", "size": -1, "key": "A" * 43 + "="}, {"file": "a", "size": True, "key": "A" * 43 + "="},
    {"file": "a", "size": 1, "key": "AAAA"}, {"file": "a", "size": 1}, {"link": "a", "target": ""},
    {"link": "a", "target": "x" * 4097}, {"link": "a", "target": "a\0"}, {"link": "a", "target": "\ud800"}, {"x": 1},
    [],
])
def test_invalid_index_lines_are_malformed(line: object) -> None:
    with pytest.raises(errors.Malformed):
        list(directory_index.read_rows([directory_index.header_line() + json.dumps(line).encode() + b"\n"]))


def test_limits_of_an_index() -> None:
    def rows(data: bytes) -> list[IndexRow]:
        return list(directory_index.read_rows([data]))

    deep = directory_index.MAX_DEPTH
    assert len(rows(encode_index([IndexRow("enter", "d")] * deep + [IndexRow("leave")] * deep))) == 2 * deep
    for wrong in (
        encode_index([IndexRow("enter", "d")] * (deep + 1) + [IndexRow("leave")] * (deep + 1)),
        encode_index([IndexRow("enter", "d")]), b"",
        directory_index.header_line()[:-1],
        directory_index.header_line() + b"{" + b" " * directory_index.MAX_LINE_BYTES + b"}\n",
        directory_index.header_line() + b"[" * 60_000 + b"\n", directory_index.header_line() + b'{"end":true}',
    ):
        with pytest.raises(errors.Malformed):
            rows(wrong)
    with pytest.raises(errors.Malformed):  # an endless line is not buffered
        list(directory_index.read_rows(iter([directory_index.header_line()] + [b"x" * 1000] * 10**6)))


def test_the_spelling_of_a_pin_is_no_link_unless_it_may_hold_a_key() -> None:
    assert not is_link("p2pfs://runs/a#1")
    assert is_link(f"p2pfs://{CID_TEXT}/a#k=short") and is_link(f"p2pfs://{CID_TEXT[:20]}#k={'a' * 43}")
