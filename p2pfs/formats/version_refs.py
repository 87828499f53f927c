"""Parses the REFs that name a version of a pin by a part of its CID, a date or an age (docs/internals/PROTOCOL.md)."""

import re
from typing import NamedTuple
lazy import calendar
lazy import datetime

from p2pfs import errors, units
from p2pfs.formats.ipld.cid import CID, MAX_CID_BYTES, base32_bits, base58_bytes

PIN_SCHEME = "p2pfs://"
"""Before a name, it rules out an object."""
MIN_PREFIX_CHARS = 8
"""The first seven characters are the same in most CIDs."""
MIN_DISTINCTIVE_CHARS = 13
"""Six characters more than those, as many as `ls` shows of the end."""
NEEDS_ZONE = "the date needs a time zone"
ENDING_BYTES = 3
_V0_CHARS = 46
_SHORT_CIDS = [
    re.compile(rf"({start}{digit}{{1,255}})(?:(?:\u2026|\.\.\.)({digit}{{6,255}})?)?", flags)
    for start, digit, flags in (("ba[e-h]", "[a-z2-7]", re.ASCII | re.IGNORECASE), ("Qm", "[1-9A-HJ-NP-Za-km-z]", 0))
]
_DATE = re.compile(
    r"(?<=.)@(\d{4})-(\d\d)-(\d\d)(?:[T ](\d\d):(\d\d)(?::(\d\d))?)?(Z|[+-](?:[01]\d|2[0-3]):[0-5]\d)?(?=/|\Z)",
    re.ASCII | re.DOTALL,
)
"""A time needs its colons, so that the name of a missing snapshot, BUCKET@2026-12-24T101500Z, is not read as a date."""
_AGE = re.compile(rf"(?<=.)@([0-9]+(?:\.[0-9]{{1,9}})? ?(?:{'|'.join(units.DURATION_UNITS)}))(?=/|\Z)", re.DOTALL)
"""An age needs its unit: `model@3` looks like a third version, and not like three seconds."""


class ShortCid(NamedTuple):
    """The start of a CID's text, and its end if that is given too, as in the output of `ls`."""

    start: str
    end: str

    @classmethod
    def parse(cls, text: str) -> ShortCid | None:
        """Return None if the text has another form."""
        match = _SHORT_CIDS[0].fullmatch(text) or _SHORT_CIDS[1].fullmatch(text)
        if match is None or (not match[2] and len(match[1]) < MIN_PREFIX_CHARS):
            return None
        start, end = match[1], match[2] or ""
        return cls(start, end) if start.startswith("Qm") else cls(start.lower(), end.lower())

    @property
    def is_distinctive(self) -> bool:
        """Whether another CID is unlikely to match by chance. `bafkreia` matches one small file in eight."""
        return bool(self.end) or len(self.start) >= MIN_DISTINCTIVE_CHARS

    def matches(self, cid: CID) -> bool:
        """Return whether this is short for the CID."""
        text = str(cid)
        return text.startswith(self.start) and text.endswith(self.end)

    def bounds(self) -> tuple[bytes, bytes]:
        """Return the inclusive range of the binary CIDs that can match."""
        if self.start.startswith("Qm"):
            return base58_bytes(self.start.ljust(_V0_CHARS, "1")), base58_bytes(self.start.ljust(_V0_CHARS, "z"))
        bits = 5 * (len(self.start) - 1)
        spare = -bits % 8
        low, size = base32_bits(self.start[1:]) << spare, (bits + spare) // 8
        return low.to_bytes(size), (low | (1 << spare) - 1).to_bytes(size) + b"\xff" * MAX_CID_BYTES

    def endings(self) -> list[bytes]:
        """Return the values that the last ENDING_BYTES of a match can have, or nothing if they can have any."""
        if not self.end or self.start.startswith("Qm"):
            return []
        # Depending on the CID's length, its last character has up to four unused bits.
        bits = base32_bits(self.end)
        return [(bits >> spare).to_bytes(len(self.end))[-ENDING_BYTES:] for spare in range(5) if not bits % 2**spare]


class DatedRef(NamedTuple):
    """`NAME@DATE[/path]`, where the date is a day, a minute or a second."""

    name: str
    head: str
    """The REF without its path."""
    path: str
    """Empty, or begins with a slash."""
    fields: tuple[int, ...]
    """Year, month and day, and as far as given hour, minute and second."""
    zone: str
    """`Z`, an offset such as `+01:00`, or empty."""
    is_relative: bool = False
    """Whether it was written as an age, so that the same text means a later date each time."""

    @classmethod
    def parse(cls, ref: str) -> DatedRef | None:
        """Return None if the REF has another form. `period` checks the date."""
        if (match := _DATE.search(ref)) is None:
            return None
        fields = tuple(int(it) for it in match.groups()[:6] if it is not None)
        return cls(ref[: match.start()], ref[: match.end()], ref[match.end() :], fields, match[7] or "")

    @property
    def last_second(self) -> tuple[int, ...]:
        """Year to second of the end of the day or minute."""
        return self.fields + (23, 59, 59)[len(self.fields) - 3 :]

    def period(self) -> tuple[int, int]:
        """Return the first and last second as Unix times. Raises UsageError for an invalid date or a missing zone."""
        year, month, day, hour, minute, second = self.last_second
        is_day = year >= 1970 and 1 <= month <= 12 and 1 <= day <= calendar.monthrange(year, month)[1]
        if not is_day or hour > 23 or minute > 59 or second > 59:
            raise errors.UsageError(f"{self.head!r}: there is no such date; write it as YYYY-MM-DD[THH:MM[:SS]]")
        if not self.zone:  # a node serves users in several time zones
            raise errors.UsageError(f"{self.head!r}: {NEEDS_ZONE}; add Z or an offset such as +01:00")
        offset_s = 0 if self.zone == "Z" else int(self.zone[0] + "60") * (int(self.zone[1:3]) * 60 + int(self.zone[4:]))
        return calendar.timegm((*self.fields, 0, 0, 0)) - offset_s, calendar.timegm(self.last_second) - offset_s

    def with_offset(self, offset_s: int) -> str:
        """Return the REF with the time zone that is `offset_s` ahead of UTC."""
        hours, minutes = divmod(abs(offset_s) // 60, 60)
        return f"{self.head}{'-' if offset_s < 0 else '+'}{hours:02}:{minutes:02}{self.path}"


class AgedRef(NamedTuple):
    """`NAME@AGE[/path]`, where the age is a duration such as `3w`. The other fields are as in `DatedRef`."""

    name: str
    head: str
    path: str
    age: str

    @classmethod
    def all_in(cls, ref: str, max_name_chars: int) -> list[AgedRef]:
        """Return each way to read the REF, the longest name first. In `icons@2d/logo@3w`, either may be the age."""
        matches = [match for match in _AGE.finditer(ref) if match.start() <= max_name_chars]
        return [cls(ref[: match.start()], ref[: match.end()], ref[match.end() :], match[1]) for match in matches[::-1]]

    def at(self, now_s: float) -> DatedRef:
        """Return the second that the age means at a Unix time. Raises UsageError if it is over a hundred years."""
        then_s = max(0.0, now_s - units.parse_duration(self.age))
        then = datetime.datetime.fromtimestamp(int(then_s), datetime.UTC)
        return DatedRef(self.name, self.head, self.path, then.timetuple()[:6], "Z", is_relative=True)


def without_age(ref: str) -> str:
    """Return the name in `NAME@AGE`, or any other REF as it is."""
    return next((aged.name for aged in AgedRef.all_in(ref, len(ref)) if not aged.path), ref)
