"""Pins, the records of the catalog, and the rules by which nodes merge them without coordination.

Each version of a name has a key of its own. Of two records with the same key, the `supersedes` one is kept. All nodes
compute the same total order, so merging is commutative, associative and idempotent. Anti-entropy compares the digests
of 256 partitions (`PARTITIONS`). A partition's digest is the XOR of its records' digests, so it can be updated
incrementally.
"""

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping
from json.encoder import encode_basestring_ascii as _quote
from typing import Any, NamedTuple

import xxhash

from p2pfs import errors
from p2pfs.catalog.history import History, id_of
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.cluster.hlc import MAX_STAMP, ms_of, stamp_of
from p2pfs.formats.crypt.notes import are_of_empty_content, are_sealed
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import CHUNKERS
from p2pfs.formats.redundancy import Coding

PARTITIONS = 256
DIGEST_BYTES = 16
"""Size of a record's digest."""
MAX_NAME_BYTES = 1024
MAX_REPLICAS = 1024
CLOCK_SLACK_MS = 60_000
"""Clock skew allowed when a timestamp is compared with a time from another node's clock."""
MAX_COUNT = 2**53 - 1
"""Limit for counts of bytes, blocks and seconds: the largest integer that every JSON parser reads exactly."""
BATCH_NOTES_BYTES = 96 * 1024
"""What a message has left for notes and histories beside a full batch of records with the longest names."""
MAX_DATE_SHIFT_S = 120
"""0.10 dated a quick series of versions up to so far ahead."""
_OPTIONAL = ("expires", "coding", "notes", "history")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_ORIGIN = re.compile(r"[0-9A-Za-z._-]{1,128}")

Key = tuple[CID, str, int]
"""A root CID, a name and `History.serial`. A root may have several names, and a name may return to an earlier root."""
MAX_VERSIONS = 1000
"""Counting the versions of a name stops here."""


class Pin(NamedTuple):
    """A catalog record: one version of a name, which keeps a root alive, or the tombstone of such a record."""

    cid: CID
    name: str
    """Up to 1024 bytes of text without control characters; empty for an unnamed pin."""
    size: int
    """Size in bytes of the file, or of all files in the directory."""
    sha256: str | None
    """SHA-256 of the file's content as 64 hex digits; None for a directory or if unknown."""
    replicas: int
    blocks: int
    """Number of distinct blocks in the DAG."""
    created: int
    """When it was first stored, as Unix time in whole seconds."""
    stamp: int
    """When this record was written, by a hybrid logical clock (`cluster.hlc`)."""
    origin: str
    """Id of the node that wrote this record."""
    removed: bool = False
    """Marks a tombstone. For an expiring record it is derived from the confirmed time (see `as_of`) and is not compared
    between nodes.
    """
    expires: int | None = None
    """Expiry in Unix milliseconds; None for never. A record without it is encoded exactly as before the field existed,
    so older versions compute the same digest.
    """
    coding: Coding | None = None
    """How the content is erasure-coded. It is optional in the same way; an older version then keeps `replicas`."""
    notes: PinNotes | None = None
    """What its store left out, and what was private. It is optional in the same way; None means that nobody knows."""
    history: History | None = None
    """None in a record from before 0.11. The properties below stand in for its fields."""

    @property
    def key(self) -> Key:
        """The record's unique key in a catalog."""
        return self.cid, self.name, self.serial

    @property
    def serial(self) -> int:
        """See `History.serial`."""
        return self.history.serial if self.history else 0

    @property
    def position(self) -> int:
        """See `History.position`. Before 0.11 that was the stamp, which a removal has replaced by its own."""
        if self.history is not None:
            return self.history.position
        if not self.removed or self.expires is not None:
            return self.stamp
        return self._position_by_birth()

    def _position_by_birth(self) -> int:
        """Return a stamp within the second of the date. It grows with the sequence, which is the stamp of the store."""
        created, sequence = self.birth
        since_earliest = max(0, sequence - stamp_of(1000 * (created - MAX_DATE_SHIFT_S - 1)))
        within_second = min(since_earliest // (MAX_DATE_SHIFT_S + 2), stamp_of(1000) - 1)
        return min(stamp_of(1000 * created) + within_second, MAX_STAMP)

    @property
    def version_id(self) -> str:
        """What users write after `NAME@` for this version."""
        return id_of(self.position)

    @property
    def revision(self) -> int:
        """See `History.revision`."""
        return self.history.revision if self.history else self.stamp

    @property
    def confirmed(self) -> int:
        """See `History.confirmed`. Without a history, the last store was no later than the stamp."""
        if self.history is not None:
            return self.history.confirmed
        return max(self.created, ms_of(self.position) // 1000)

    @property
    def tags(self) -> tuple[str, ...]:
        """See `History.tags`."""
        return self.history.tags if self.history else ()

    @property
    def is_append(self) -> bool:
        """See `History.is_append`."""
        return self.history is not None and self.history.is_append

    @property
    def author(self) -> str:
        """See `History.author`."""
        return self.history.author if self.history else ""

    def with_history(self, **changes: Any) -> Pin:
        """Return the record with a history, so that a new stamp does not move it, and with these changes to that."""
        history = self.history or History(self.serial, self.position, self.revision, self.confirmed)
        return self._replace(history=history._replace(**changes))

    def revised(self, stamp: int) -> Pin:
        """Return the live record as one that somebody has asked for at this stamp."""
        history = self.history and self.history._replace(revision=stamp)
        return self._replace(stamp=stamp, history=history)

    def tombstone(self, stamp: int, origin: str) -> Pin:
        """Return the record that removes this revision of the version, and no later one."""
        return self.with_history()._replace(removed=True, expires=None, stamp=stamp, origin=origin)

    @property
    def is_partial(self) -> bool:
        """Whether its store is known to have skipped files."""
        return self.notes is not None and not self.notes.is_complete

    @property
    def is_encrypted(self) -> bool:
        """Whether a client has encrypted it. Its notes then are too, so that this needs no field."""
        return self.notes is not None and are_sealed(self.notes.data)

    @property
    def is_empty(self) -> bool:
        """Whether its source had no bytes."""
        return self.size == 0 or (self.notes is not None and are_of_empty_content(self.notes.data))

    @property
    def chunker(self) -> str | None:
        """The chunker of its store, if that is noted and this version has it."""
        return self.notes.chunker if self.notes is not None and self.notes.chunker in CHUNKERS else None

    @property
    def birth(self) -> tuple[int, int]:
        """How 0.10 found a version's place among the others again, after its removal."""
        return self.created, self.notes.sequence if self.notes else 0

    @property
    def removed_ms(self) -> int:
        """When a tombstone's record was removed or expired."""
        return ms_of(self.stamp) if self.expires is None else self.expires

    def as_of(self, now_ms: int) -> Pin:
        """Return the record as of cluster time `now_ms`: a tombstone if it has expired."""
        return self if self.expires is None else self._replace(removed=self.expires <= now_ms)

    def to_wire(self) -> dict[str, object]:
        """Encode as a JSON object.

        With a history, `created` is called `date`. So 0.10.0 refuses the record, where it would otherwise take all
        versions with the same content for one, and the removal of one for that of all.
        """
        row = self._asdict() | {"cid": str(self.cid), "coding": str(self.coding), "notes": str(self.notes)}
        if self.history is None:
            del row["history"]
        else:
            row["history"] = str(self.history)
            row["date"] = row.pop("created")
        if self.notes is None:
            del row["notes"]
        if self.coding is None:
            del row["coding"]
        if self.expires is None:
            del row["expires"]
        else:
            row["removed"] = False
        return row

    @classmethod
    def from_wire(cls, value: object) -> Pin:
        """Validate and decode a parsed JSON value, ignoring unknown fields. Raises ProtocolError."""
        if not isinstance(value, dict):
            raise errors.ProtocolError("a catalog record is not a JSON object")
        if "history" in value:
            value = value | {"created": value.get("date")}
        missing = [field for field in cls._fields if field not in value and field not in _OPTIONAL]
        if missing:
            raise errors.ProtocolError(f"a catalog record lacks {', '.join(missing)}")
        pin = cls(**{field: check(field, value[field]) for field, check in _CHECKS.items()})
        if "coding" in value:
            pin = pin._replace(coding=Coding.parse(value["coding"]))
        if "notes" in value:
            pin = pin._replace(notes=PinNotes.parse(value["notes"]))
        if "history" in value:
            pin = pin._replace(history=History.parse(value["history"]))
            if pin.revision > pin.stamp:
                raise errors.ProtocolError("a catalog record's revision cannot be later than its stamp")
        expires = value.get("expires")
        if expires is None:
            return pin
        return pin._replace(removed=False, expires=_between(0, MAX_COUNT)("expires", expires))

    def to_bytes(self) -> bytes:
        """Return the canonical encoding: `to_wire` as compact JSON with sorted keys and no newline.

        It is formatted directly because every record read is checked against its digest, and `json.dumps` takes three
        times as long.
        """
        expires = "" if self.expires is None else f'"expires":{self.expires},'
        coding = "" if self.coding is None else f'"coding":"{self.coding}",'
        notes = "" if self.notes is None else f'"notes":"{self.notes}",'
        history = "" if self.history is None else f'"history":"{self.history}",'
        date = "created" if self.history is None else "date"
        removed = "true" if self.removed and self.expires is None else "false"
        return (
            f'{{"blocks":{self.blocks},"cid":"{self.cid}",{coding}"{date}":{self.created},{expires}{history}'
            f'"name":{_quote(self.name)},{notes}"origin":{_quote(self.origin)},"removed":{removed},'
            f'"replicas":{self.replicas},'
            f'"sha256":{"null" if self.sha256 is None else _quote(self.sha256)},"size":{self.size},'
            f'"stamp":{self.stamp}}}'
        ).encode("ascii")


def supersedes(a: Pin, b: Pin) -> bool:
    """Return whether `a` supersedes `b`. Records are ordered by revision, stamp, origin, optional fields, and encoding.

    The optional fields count because older versions dropped them when they forwarded a record.
    """
    ours, theirs = (
        (it.revision, it.stamp, it.origin, it.expires is not None, it.coding is not None, it.notes is not None)
        for it in (a, b)
    )
    if ours != theirs:
        return ours > theirs
    return a != b and a.to_bytes() > b.to_bytes()


def in_batches(records: Iterable[Pin], count: int) -> Iterator[list[Pin]]:
    """Split records into lists of at most `count`, each of which fits into a message."""
    batch: list[Pin] = []
    size = 0
    for pin in records:
        notes_bytes = len(pin.notes.data) + len(pin.notes.chunker) + len(str(pin.notes.sequence)) if pin.notes else 0
        notes_bytes += len(f'"history":"{pin.history}",') if pin.history else 0
        if len(batch) == count or size + notes_bytes > BATCH_NOTES_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(pin)
        size += notes_bytes
    if batch:
        yield batch


def partition_of(key: Key) -> int:
    """Return the anti-entropy partition of a key, 0 to 255. The versions with one name and CID share theirs."""
    return xxhash.xxh3_64_intdigest(key[0].encode() + key[1].encode("utf-8")) % PARTITIONS


def record_digest(pin: Pin) -> int:
    """Return a 128-bit hash of the canonical encoding. It detects accidental differences, not deliberate ones."""
    return xxhash.xxh3_128_intdigest(pin.to_bytes())


# --- tombstone lifetime --------------------------------------------------------------------------------

def horizon_ms(now_ms: int, lifetime_s: float) -> int:
    """Return the time before which tombstones may be purged: `lifetime_s` ago, rounded down so that all nodes agree.

    It is rounded to a whole UTC day, or to a tenth of the lifetime if that is under ten days.
    """
    step_ms = int(min(24 * 3600.0, lifetime_s / 10) * 1000)
    return max(0, (now_ms - int(lifetime_s * 1000)) // step_ms * step_ms)


def is_purgeable(pin: Pin, purged_ms: int) -> bool:
    """Return whether `pin` is a tombstone that a catalog purged up to `purged_ms` needs only if it has the live record.
    """
    return pin.removed and pin.removed_ms < purged_ms


class PeerWatermarks(NamedTuple):
    """A node's anti-entropy watermarks with respect to one peer: up to when it has seen other nodes' records."""

    direct_ms: int
    """When the two catalogs were last in sync; 0 for never."""
    holder_ms: int
    """Up to when it has seen the peer's records, directly or through other nodes; 0 for never."""
    origins: Mapping[str, int] | None
    """The same watermark for every node that may have written a record. If None, only `holder_ms` is used."""


def removed_elsewhere(
    records: Iterable[Pin], others: Iterable[Pin], marks: PeerWatermarks, purged_ms: int
) -> list[Pin]:
    """Return the live `records` of one node that were removed elsewhere and whose tombstones are already purged.

    The other node has the records `others` and the watermarks `marks`, and has purged tombstones older than
    `purged_ms`. If that is later than the last sync of the two, a record that it has seen and no longer has was
    removed. It has certainly seen a record only if its watermarks for *both* the holder and the writer are later than
    the record: the holder may have received it late, and the writer may have lost it.
    """
    if marks.direct_ms - CLOCK_SLACK_MS >= purged_ms:
        return []

    def seen_ms(pin: Pin) -> int:
        written_ms = marks.holder_ms if marks.origins is None else marks.origins.get(pin.origin, 0)
        return min(marks.holder_ms, written_ms) - CLOCK_SLACK_MS

    known = {pin.key for pin in others}
    return [
        pin for pin in records
        if not pin.removed and ms_of(pin.stamp) < min(seen_ms(pin), purged_ms) and pin.key not in known
    ]


def check_name(name: str) -> str:
    """Return `name` if it is a valid pin name. Raises ProtocolError with a message for the user."""
    try:
        size = len(name.encode("utf-8"))
    except UnicodeEncodeError:
        raise errors.ProtocolError(f"the name {ascii(name)[:60]} is not valid UTF-8") from None
    if size > MAX_NAME_BYTES:
        raise errors.ProtocolError(f"the name {name[:20]!a}... has {size} bytes; the limit is {MAX_NAME_BYTES}")
    if any(unicodedata.category(character) in ("Cc", "Zl", "Zp") for character in name):
        raise errors.ProtocolError(f"the name {ascii(name)[:60]} has a control character or line end in it")
    return name


# --- field validation for received records -------------------------------------------------------------

def _invalid(field: str, value: object) -> errors.ProtocolError:
    return errors.ProtocolError(f"a catalog record's {field} cannot be {ascii(value)[:60]}")


def _cid(field: str, value: object) -> CID:
    if not isinstance(value, str):
        raise _invalid(field, value)
    try:
        return CID.parse(value)
    except errors.BadCid:
        raise _invalid(field, value) from None


def _name(field: str, value: object) -> str:
    if not isinstance(value, str):
        raise _invalid(field, value)
    return check_name(value)


def _sha256(field: str, value: object) -> str | None:
    return None if value is None else _matching(_SHA256)(field, value)


def _matching(pattern: re.Pattern[str]) -> Callable[[str, object], str]:
    def check(field: str, value: object) -> str:
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise _invalid(field, value)
        return value

    return check


def _between(minimum: int, maximum: int) -> Callable[[str, object], int]:
    def check(field: str, value: object) -> int:
        if type(value) is not int or not minimum <= value <= maximum:
            raise _invalid(field, value)
        return value

    return check


def _boolean(field: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise _invalid(field, value)
    return value


_CHECKS: dict[str, Callable[[str, object], Any]] = {
    "cid": _cid, "name": _name, "size": _between(0, MAX_COUNT), "sha256": _sha256,
    "replicas": _between(1, MAX_REPLICAS), "blocks": _between(0, MAX_COUNT),
    "created": _between(0, MAX_COUNT), "stamp": _between(0, MAX_STAMP), "origin": _matching(_ORIGIN),
    "removed": _boolean,
}
