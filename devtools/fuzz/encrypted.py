"""Fuzz targets for encrypted content: links, the segments of an encrypted stream, and directory indexes."""

from typing import NamedTuple

from p2pfs.buckets.master_keys import key_text, registry
from p2pfs.formats.crypt import AROUND, directory_index, is_link, segments, without_key
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.segments import HEADER_BYTES, KEY_BYTES, SEGMENT_BYTES, Cipher
from p2pfs.ledger.rows import Row, RowKey

KEY = bytes(range(KEY_BYTES))
"""The key of all encrypted inputs in the corpus. The fuzzer plays an attacker who does not know it."""
PLAIN = (b"", b"p2pfs", b"a longer text " * 300)
"""The plaintexts that were encrypted with this key."""


class ParsedLink(NamedTuple):
    """A link, and the text that it was read from."""

    link: EncryptedLink
    text: str


def parse_link(data: bytes) -> ParsedLink:
    """A link as a user gives it."""
    text = data.decode("utf-8", "surrogateescape")
    return ParsedLink(EncryptedLink.parse(text), text)


def check_link(parsed: ParsedLink) -> None:
    """Check that the link round-trips, that its key has one spelling, and that display forms omit the key."""
    link, text = parsed
    assert is_link(text) and EncryptedLink.parse(str(link)) == link
    fragment = str(link).rpartition("#")[2]
    assert text.rstrip(AROUND).endswith("#" + fragment)
    for shown in (link.public, repr(link), without_key(text)):
        # A name may contain any text, including the key's.
        assert fragment not in shown or text.count(fragment) > 1


def parse_encrypted(data: bytes) -> bytes:
    """Decrypt a stream as a client does after receiving it from a node."""
    size = segments.plaintext_size(len(data))
    cipher, ciphertext = Cipher(KEY, data[:HEADER_BYTES]), memoryview(data)
    out = memoryview(bytearray(min(len(data), SEGMENT_BYTES)))
    return b"".join(
        bytes(
            cipher.decrypt(
                segment, ciphertext[segment.cipher_start : segment.cipher_start + segment.cipher_length], out
            )
        )
        for segment in segments.segments(size)
    )


def check_decrypted(plain: bytes) -> None:
    """Check that the result is a genuine plaintext and not a forgery."""
    assert plain in PLAIN


def parse_index(data: bytes) -> list[IndexRow]:
    """Parse an index that arrives in two pieces. It is authentic, but anyone with the key may have written it."""
    half = len(data) // 2
    return list(directory_index.read_rows([data[:half], data[half:]]))


def check_index(rows: list[IndexRow]) -> None:
    """Check that the index round-trips, that lookups work, and that no name escapes its directory."""
    again = directory_index.header_line() + b"".join(map(directory_index.row_line, rows))
    assert parse_index(again) == rows
    assert sum({"enter": 1, "leave": -1}.get(row.kind, 0) for row in rows) == 0
    for row in rows:
        assert row.kind == "leave" or (row.name not in ("", ".", "..") and not set("/\0") & set(row.name))
    assert len(list(directory_index.descendants(rows))) == len(rows)
    if rows and rows[0].kind != "leave":
        assert directory_index.find(rows, (rows[0].name,)) == rows[0]


def parse_foreign_key(data: bytes) -> list[key_text.Key | None]:
    """Read another cluster's row about a master key, and try to open its escrow."""
    row = Row(RowKey(registry.VERSION_KIND, "", "0" * 32), 1, data.decode("utf-8", "surrogateescape"))
    return [it.opened([bytes(32)]) for it in registry.foreign_versions([row])]


def check_master_keys(parsed: key_text.Parsed) -> None:
    """Check that whatever was recovered from a key file makes an intact one."""
    assert key_text.parse(key_text.encode(parsed.keys)) == (parsed.keys, True)
