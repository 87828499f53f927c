"""The text form of master keys, which key files, exports and messages share.

    p2pfs master keys 1 COUNT
    NAME VERSION KEY FINGERPRINT        one line for each version; the last two are hex

Each line is verified by its fingerprint, so damage costs only the keys that it touches.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs.buckets.master_keys.wrapping import NAME, fingerprint_of

HEADER = b"p2pfs master keys 1"
MAX_BYTES = 1024 * 1024
RECOVERED = "recovered"
"""The name of a key whose own name is damaged."""
_MATERIAL = re.compile(rb"([0-9a-f]{64}) ([0-9a-f]{32})")
_LABEL = re.compile(rf"({NAME.pattern}) ([1-9][0-9]{{0,8}}) ".encode())


@dataclass(frozen=True)
class Key:
    """One version of a master key, with its secret. Name and number count only where no ledger has the version."""

    name: str
    version: int
    material: bytes = field(repr=False)

    @property
    def fingerprint(self) -> str:
        """What identifies this version."""
        return fingerprint_of(self.material)


class Parsed(NamedTuple):
    """The verified keys in a text."""

    keys: list[Key]
    is_intact: bool
    """False if the text has anything else, or fewer keys than its header says."""


def encode(keys: Collection[Key]) -> bytes:
    """Return the text for these keys, in their order."""
    lines = (f"{key.name} {key.version} {key.material.hex()} {key.fingerprint}\n" for key in keys)
    return b"%s %d\n%s" % (HEADER, len(keys), "".join(lines).encode())


def parse(data: bytes) -> Parsed:
    """Return every key in `data` that matches its fingerprint. Never raises."""
    keys, lines = [], data.removeprefix(b"\xef\xbb\xbf").splitlines()
    for line in lines:
        for match in _MATERIAL.finditer(line):
            material = bytes.fromhex(match[1].decode())
            if fingerprint_of(material) == match[2].decode():
                label = _LABEL.fullmatch(line, 0, match.start())
                keys.append(Key(label[1].decode(), int(label[2]), material) if label else Key(RECOVERED, 1, material))
    return Parsed(keys, [line for line in lines if line] == encode(keys).splitlines())
