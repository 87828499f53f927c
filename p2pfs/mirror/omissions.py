"""Counts and names what a source has and p2pfs cannot keep, in few enough bytes for the row of a mirror's progress."""

import collections
import json
from collections.abc import Iterable

MAX_JSON_BYTES = 6000
MAX_NAMES = 10
MAX_NAME_CHARS = 120
BUCKET_KEYS = "KMS keys of buckets, replaced by the master key default"
OBJECT_GRANTS = "ACL grants of objects"
OBJECT_KEYS = "KMS keys of objects, replaced by the master key default"
EVENT_HOLDS = "event holds, replaced by legal holds whose release begins the same retention"
UNCONFIRMED = "keys that MinIO may hide, as `a/b` behind `a`, since its count does not confirm its listing"
WIDER_DENIES = "the exact meaning of policy statements that would deny more here, perhaps to everyone"
DEFAULT_EVENT_HOLDS = "default event holds, so that new versions would get only a fixed retention"
ACCOUNT_BLOCK = "the account's block on public access, if it has one, so that these policies would publish"
UNSAFE = WIDER_DENIES, DEFAULT_EVENT_HOLDS, ACCOUNT_BLOCK
"""What a promotion would change for the worse."""
_OF_VERSIONS = OBJECT_GRANTS, OBJECT_KEYS, EVENT_HOLDS


class Omissions:
    """What one round has left out."""

    def __init__(self) -> None:
        self._counts = collections.Counter[str]()
        self._names: dict[str, list[str]] = {}

    def add(self, kind: str, name: str) -> None:
        """Count one thing. `kind` is a constant, and `name` begins with its bucket."""
        self._counts[kind] += 1
        name = "s3://" + "".join(filter(str.isprintable, name[:MAX_NAME_CHARS]))
        self._names[kind] = sorted({*self._names.get(kind, ()), name})[:MAX_NAMES]

    def lines(self, earlier: Iterable[str] = ()) -> tuple[str, ...]:
        """Return a line for each kind. Of `earlier` lines, those stay that take a look at every version."""
        lines = {
            kind: f"{kind} ({self._counts[kind]}): {', '.join(names)}" + ", ..." * (self._counts[kind] > len(names))
            for kind, names in self._names.items()
        }
        lines |= {kind: it for it in earlier for kind in _OF_VERSIONS if it.startswith(kind)}
        return tuple(_shortened(it, MAX_JSON_BYTES // len(lines)) for it in sorted(lines.values()))


def _shortened(line: str, max_bytes: int) -> str:
    while len(json.dumps(line)) >= max_bytes:
        line = line[: len(line) * 9 // 10 - 3] + "..."
    return line
