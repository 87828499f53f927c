"""Counts and names what a source has and p2pfs cannot keep, in few enough bytes for the row of a mirror's progress."""

from __future__ import annotations

import collections
import json
from collections.abc import Iterable

MAX_JSON_BYTES = 6000
MAX_NAMES = 10
MAX_NAME_CHARS = 120
BUCKET_KEYS = "KMS keys of buckets, replaced by the master key default"
OBJECT_GRANTS = "ACL grants of objects"
OBJECT_KEYS = "KMS keys of objects, replaced by the master key default"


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
        lines |= {kind: it for it in earlier for kind in (OBJECT_GRANTS, OBJECT_KEYS) if it.startswith(kind)}
        return tuple(_shortened(it, MAX_JSON_BYTES // len(lines)) for it in sorted(lines.values()))


def _shortened(line: str, max_bytes: int) -> str:
    while len(json.dumps(line)) >= max_bytes:
        line = line[: len(line) * 9 // 10 - 3] + "..."
    return line
