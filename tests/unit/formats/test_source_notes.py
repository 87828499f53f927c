"""Tests the notes of a version: their limits, and that shortening them never protects less."""

import random

import pytest

from p2pfs import errors
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin, in_batches, supersedes
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.source_notes import MAX_BYTES, MAX_ENCODED_BYTES, MAX_PATHS, PathCover, SourceNotes
from p2pfs.local.origin import Origin
from p2pfs.mirror.source_rows import checked
from p2pfs.protocol import wire
from p2pfs.restore.pin_rows import pin_of, pin_row

PIN = Pin(CID.parse("bafkqaaa"), "\u00e9" * (MAX_NAME_BYTES // 2), 0, "0" * 64, 1, 1, 0, 1, "n" * 32)


def names(path: str) -> list[bytes]:
    return path.encode().split(b"/")


@pytest.mark.parametrize("count", [3, 300, 3000])
def test_notes_that_are_too_long_protect_more(count: int) -> None:
    rng = random.Random(count)

    def paths(top: str) -> tuple[str, ...]:
        return tuple(f"{top}/{rng.randrange(9)}/{rng.randbytes(12).hex()}" for _ in range(count))

    notes = SourceNotes(paths("gaps"), paths("private"), (), tuple((it, (".env",)) for it in paths("ignores")))
    data = notes.encode()
    assert len(data) <= MAX_ENCODED_BYTES
    origin = Origin([SourceNotes.decode(data)])
    assert all(origin.was_left_out(names(it), False) for it in notes.gaps)
    assert all(origin.was_left_out(names(f"{it}/deep/.env"), False) for it, _ in notes.ignore_files)
    assert all(origin.is_private(names(it)) for it in notes.private)
    assert not origin.was_left_out([b"other"], False)
    assert not origin.is_private([b"other"])


def test_too_many_patterns_delete_nothing_unless_forced() -> None:
    patterns = tuple(random.Random(it).randbytes(16).hex() for it in range(1000))
    for notes in (SourceNotes(("gap",), excludes=(patterns,)), SourceNotes(("gap",), ignore_files=(("", patterns),))):
        short = [SourceNotes.decode(notes.encode())]
        forced = Origin(short, force=True)
        assert (Origin(short).knows_gaps, forced.knows_gaps) == (False, True)
        assert [forced.was_left_out([name], False) for name in (b"gap", b"any")] == [True, False]


def test_a_scan_collects_a_bounded_number_of_paths() -> None:
    cover = PathCover()
    for number in range(3 * MAX_PATHS):
        cover.add(f"mail/{number}")
    assert cover.paths == ("mail",)


@pytest.mark.parametrize("text", [None, "", "whole", "complete,", "complete,A", "partial,é", "complete," + "A" * 8004])
def test_invalid_notes_are_refused(text: object) -> None:
    with pytest.raises(errors.ProtocolError, match="notes cannot be"):
        Pin.from_wire(PIN.to_wire() | {"notes": text})


@pytest.mark.parametrize("size", [0, 393, MAX_BYTES])
def test_the_largest_records_fit_into_messages_and_mirrors(size: int) -> None:
    pin = PIN._replace(notes=PinNotes(False, bytes(size), sequence=2**63 - 1))
    assert Pin.from_wire(wire.parse_json(pin.to_bytes(), dict)) == pin
    assert pin_of(checked(pin_row(pin))) == pin
    assert supersedes(pin, PIN), "an older version drops the field"
    batches = list(in_batches([pin] * 600, 250))
    assert sum(map(len, batches)) == 600
    assert all(len(wire.dump_json([it.to_wire() for it in batch])) <= wire.MAX_MESSAGE for batch in batches)
