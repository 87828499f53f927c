"""Fuzz targets for certificates, and for files that users, other programs or a failing disk may have altered."""

import json
import logging
import tempfile
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

from devtools.fuzz.messages import check_pins
from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.base import ini, linux
from p2pfs.catalog.catalog_dump import read_snapshot
from p2pfs.catalog.pins import Pin
from p2pfs.client import credentials_file
from p2pfs.cluster import members_file, revoked_file
from p2pfs.cluster.swim import revocation
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.verbs import Table
from p2pfs.config import loading
from p2pfs.config.options import ALL_OPTIONS, Config
from p2pfs.disks import layout
from p2pfs.disks.index.pack_locations import Place, record_bytes
from p2pfs.disks.packs import pack_format, pack_table
from p2pfs.disks.packs.pack_format import Window
from p2pfs.disks.packs.pack_table import Contents
from p2pfs.formats.ipld.multihash import SHA2_256, matches, multihash
from p2pfs.formats.json_records import decode, encode
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.local.gitignore import Patterns
from p2pfs.local.origin import Origin
from p2pfs.local.pattern_check import PatternCheck, UnmatchedPattern
from p2pfs.net import certificates
from p2pfs.protocol import invitation
from p2pfs.protocol.invitation import InvitationToken
from p2pfs.shares import share_links

_folder = tempfile.TemporaryDirectory(prefix="p2pfs-fuzz-")

_LAST = multihash(SHA2_256, b"last")


def _file(name: str, data: bytes) -> Path:
    """Write the data to a reusable in-memory file, so that a run needs no disk I/O."""
    path = Path(_folder.name) / name
    if not path.is_symlink():
        path.symlink_to(f"/proc/self/fd/{linux.memfd_create(name)}")
    with path.open("wb") as file:
        file.write(data)
    return path


class Journal(NamedTuple):
    """The parsed content of a catalog's text file."""

    pins: list[Pin]
    meta: dict[str, Any]
    bad: list[str]


def parse_journal(data: bytes) -> Journal:
    """`catalog.jsonl`: a snapshot and its journal."""
    journal = Journal([], {}, [])
    journal.pins.extend(read_snapshot(_file("catalog.jsonl", data), journal.bad.append, journal.meta.update))
    return journal


def check_journal(journal: Journal) -> None:
    """Check that the content can be stored in a database."""
    check_pins(journal.pins)
    for text in (*journal.meta, *journal.meta.values()):
        assert isinstance(text, str) and text.encode("utf-8") is not None


def parse_members(data: bytes) -> list[Member]:
    """Parse `members.jsonl`. Unreadable lines are skipped."""
    logging.getLogger(members_file.__name__).setLevel(logging.ERROR)
    return members_file.load_members(_file(members_file.FILE, data).parent)


def check_members(rows: list[Member]) -> None:
    """Check that the rows round-trip."""
    assert [decode(Member, encode(row, is_sparse=True)) for row in rows] == rows


def parse_config(data: bytes) -> Config:
    """Parse a configuration file, without reading the files that it names."""
    return loading.build_config(loading.parse_text(ini.decode(data, "file", "a"), "a"), {})


def check_config(config: Config) -> None:
    """Check that every value round-trips through its display form, and that the secret is never shown."""
    for row in ALL_OPTIONS.values():
        shown = row.kind.show(config.value(row))
        if row.name != "cluster.secret":
            assert row.kind.parse(shown) == config.value(row), row.name
    if secret := config.cluster.secret.reveal():
        assert secret not in repr(config) and secret not in str(config.cluster)


def parse_patterns(data: bytes) -> list[UnmatchedPattern]:
    """Parse exclude patterns, and translate those that match nothing in a small tree."""
    lines = data.decode("utf-8", "surrogateescape").split("\n")
    check = PatternCheck(Patterns(lines, "exclude", is_file=False), ["/home/proj"], ("proj", True))
    for path, is_folder in (("a.tmp", False), ("secret", True), ("secret/a.tmp", False)):
        check.see(f"/home/proj/{path}", is_folder, is_excluded=False)
    return list(check.unmatched())


def check_patterns(unmatched: list[UnmatchedPattern]) -> None:
    """Check that a suggestion differs from its pattern, and is reported as a mistake."""
    assert all(it.instead is None or (it.is_mistake and it.instead != it.pattern) for it in unmatched)


def parse_key(pem: bytes) -> certificates.Key:
    """A node's or client's key."""
    try:
        return certificates.load_key(pem)
    except ValueError as error:
        raise errors.Refused(str(error)) from None


def parse_revoked(data: bytes) -> list[str]:
    """Parse the list of revoked ids. Unreadable lines are skipped."""
    logging.getLogger(revoked_file.__name__).setLevel(logging.CRITICAL)
    return revoked_file.load_revoked(_file(revoked_file.FILE, data).parent)


def check_revoked(ids: list[str]) -> None:
    """Check that ids loaded from disk can be sent to peers."""
    sent = Table(Member("a", "a", ()), [], tuple(ids[: revocation.MAX_IDS]))
    assert Table.from_body(sent.to_body()) == sent


def parse_pack(data: bytes) -> Window:
    """Parse a pack in which an intact record follows these bytes."""
    pack = data + pack_format.header(_LAST, Place(bytes(6), len(data), 4)) + b"last"
    return pack_format.parse(bytes(6), 0, len(pack), lambda _: pack)


def check_pack(window: Window) -> None:
    """Check that the damage has cost no other block, and that all but padding is accounted for once."""
    last_at = window.end - record_bytes(_LAST, 4)
    # A removed record that is cut short covers what follows. A node never appends after one.
    is_covered = any(it.offset + record_bytes(block, it.size) > last_at for block, it in window.removed)
    assert is_covered or window.records[-1].block == _LAST
    assert all(matches(it.block, it.data) for it in window.records)
    places = [(it.block, it.place) for it in window.records] + window.removed
    ranges = [(it.offset, record_bytes(block, it.size)) for block, it in places]
    end = 0
    for offset, size in sorted(ranges + [(offset, len(data)) for offset, data in window.gaps]):
        assert 0 <= offset - end <= pack_format.MAX_PADDING_BYTES
        end = offset + size
    assert end == window.end


def parse_table(data: bytes) -> Contents | None:
    """Parse these bytes as a pack, and then as the listing in a table whose header and hash are intact."""
    pack_table.parse(bytes(6), len(data), lambda offset: data[offset:])
    count, listing = int.from_bytes(data[:1]), data[1:]
    name, content = multihash(SHA2_256, listing), bytes(count * pack_table.MARK_BYTES) + listing + count.to_bytes(4)
    place = pack_format.place_after(bytes(6), 0, name, len(content) + 4)
    header = pack_format.header(name, place, pack_format.removal_mark(name, place))
    pack = bytes(place.offset) + header + content + place.offset.to_bytes(4)
    return pack_table.parse(bytes(6), len(pack), lambda offset: pack[offset:])


def check_table(table: Contents | None) -> None:
    """Check that a table names only what an index can hold, and that its entries can be marked."""
    if table is not None:
        assert all(layout.parse_name(layout.block_name(block)) == block for block, _ in table.entries())
        assert table.live() == table.entries() and not table.has_damaged_mark()
        marks = table.with_marks(place.offset for _, place in table.entries())
        assert not table._replace(marks=marks).has_damaged_mark()


def parse_invitation(text: bytes) -> InvitationToken:
    """Parse the token that `p2pfs-cli invite` prints."""
    return invitation.parse_token(text.decode("latin-1"))


def check_invitation(token: InvitationToken) -> None:
    """Check that the token round-trips and that its repr hides the secret."""
    assert invitation.parse_token(invitation.format_token(token)) == token
    assert token.secret.hex() not in repr(token)


def parse_access_token(text: bytes) -> tokens.Token:
    """Verify an HTTP access token against an all-zero key."""
    return tokens.verify([bytes(32)], text.decode("latin-1"), now=0.0)


def check_access_token(token: tokens.Token) -> None:
    """Check that only a genuine token is accepted."""
    assert tokens.issue(bytes(32), token.role, token.expires, tokens.id_bytes(token.id), token.user)[1] == token


def parse_share_path(text: bytes) -> tuple[str, str]:
    """Parse what follows /share/ in a URL."""
    return share_links.parse_request([unquote(part) for part in text.decode("latin-1").split("/")])


def check_share_path(parsed: tuple[str, str]) -> None:
    """Check that the path stays below the link, and that a log would not show the secret."""
    secret, path = parsed
    assert ".." not in path.split("/")
    assert not share_links.redacted(f"/share/{secret}/{path}").startswith(f"/share/{secret}")


def parse_csr(pem: bytes) -> certificates.PublicKey:
    """Parse a client's certificate signing request."""
    try:
        return certificates.verify_csr(pem)
    except ValueError as error:
        raise errors.Refused(str(error)) from None


def parse_certificate(der: bytes) -> certificates.CertInfo:
    """A peer's certificate."""
    try:
        return certificates.read(der)
    except ValueError as error:
        raise errors.IdentityRefused(str(error)) from None


def check_credentials(parsed: credentials_file.Credentials) -> None:
    """A key that was accepted is read the same from JSON."""
    again = json.dumps({"accessKey": parsed.access_key, "secretKey": parsed.secret_key})
    assert credentials_file.parse(again.encode(), "-")[:2] == parsed[:2]


def check_notes(notes: SourceNotes) -> None:
    """Notes that were read can be written again, and still cover their gaps."""
    again = Origin([SourceNotes.decode(notes.encode())])
    assert all(again.was_left_out([path.encode("utf-8", "surrogateescape")], False) for path in notes.gaps)
