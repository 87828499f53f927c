"""The prefixes of names to which a certificate or token is limited (docs/internals/TRUST.md#limits)."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple
from urllib.parse import quote, unquote

from p2pfs import errors
from p2pfs.protocol.rights import ROLES, Right

LIMITED = "limited"
"""What stands in the place of such a credential's role."""
EVERYTHING = "*"
"""Not `/` or the empty text, which a shell makes of `$PROJECT/` if the variable is not set."""
MAX_PREFIXES, MAX_BYTES = 32, 1024
"""A token holds its prefixes, and must fit into a cookie."""


class Limit(NamedTuple):
    """What a caller may read and write. A prefix is EVERYTHING, or ends with a slash.

    `nlp/` covers the name `nlp` and those below it, and never `nlp2`. What may be written may be read and removed.
    """

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    @classmethod
    def of(cls, read: Iterable[str], write: Iterable[str]) -> Limit:
        """Check and normalize a user's prefixes. Raises UsageError."""
        writable = _outermost(map(_checked, write))
        limit = cls(tuple(it for it in _outermost(map(_checked, read)) if not _includes(writable, it)), writable)
        if not 0 < len(limit.words()) <= MAX_PREFIXES or len(" ".join(limit.words())) > MAX_BYTES:
            raise errors.UsageError(f"a limit has from 1 to {MAX_PREFIXES} prefixes, and {MAX_BYTES} bytes in all")
        return limit

    @classmethod
    def from_words(cls, words: Sequence[str]) -> Limit:
        """Reverse `words`. Raises UsageError."""
        found: dict[str, list[str]] = {"read": [], "write": []}
        for kind, _, prefix in (word.partition(":") for word in words):
            if kind not in found:
                raise errors.UsageError(f"{kind[:40]!r} is neither read nor write")
            found[kind].append(unquote(prefix, errors="surrogateescape"))
        return cls.of(**found)

    def words(self) -> list[str]:
        """Encode each prefix as a word of ASCII, such as `write:nlp%2F`."""
        return [f"{kind}:{quote(it, safe='*')}" for kind, prefixes in self._asdict().items() for it in prefixes]

    def __str__(self) -> str:
        return " and ".join(f"{kind} {', '.join(prefixes)}" for kind, prefixes in self._asdict().items() if prefixes)

    @property
    def readable(self) -> tuple[str, ...]:
        """The prefixes of all that it may read, in order. None lies within another."""
        return _outermost(self.read + self.write)

    @property
    def rights(self) -> Right:
        """Its rights to the whole cluster."""
        return ROLES["store"] if EVERYTHING in self.write else ROLES["read"] if EVERYTHING in self.read else Right(0)

    def may_read(self, name: str) -> bool:
        """Return whether it may see the pins of this name."""
        return _includes(self.read + self.write, f"{name}/")

    def may_write(self, name: str) -> bool:
        """Return whether it may add and remove pins of this name."""
        return _includes(self.write, f"{name}/")

    def includes(self, other: Limit) -> bool:
        """Return whether it allows all that the other does."""
        may_read = all(_includes(self.readable, it) for it in other.read)
        return may_read and all(_includes(self.write, it) for it in other.write)

    def require_write(self, name: str) -> None:
        """Raise Forbidden unless it may write this name."""
        if not self.may_write(name):
            what = repr(name[:200]) if name else "a pin without a name"
            raise errors.Forbidden(f"you may not change {what}: you may only {self}")

    def writable[T](self, items: Iterable[T], name_of: Callable[[T], str]) -> list[T]:
        """Return the items whose names it may write. Raises Forbidden if there are only others."""
        found = list(items)
        kept = [it for it in found if self.may_write(name_of(it))]
        if found and not kept:
            self.require_write(name_of(found[0]))
        return kept


UNLIMITED = Limit(write=(EVERYTHING,))
"""For a caller with a role, which alone decides."""


def requested(role: str, read: Sequence[str], write: Sequence[str]) -> Limit | None:
    """Return the limit of a credential that is asked for, or None if it has a role. Raises UsageError."""
    if (role == LIMITED) != bool(read or write):
        raise errors.UsageError("give either a role, or the prefixes to read and write")
    return Limit.of(read, write) if role == LIMITED else None


def _checked(prefix: str) -> str:
    if prefix == EVERYTHING:
        return prefix
    folder = prefix.rstrip("/") + "/"
    if folder.startswith("s3:/"):
        raise errors.UsageError("a prefix is one of the names of pins; for a bucket, use p2pfs-cli s3 key new --prefix")
    if folder == "/" or EVERYTHING in folder or not folder.isprintable():
        raise errors.UsageError(f"{prefix[:80]!a} is no prefix; give a folder such as nlp/, or '*' for everything")
    return folder


def _includes(prefixes: tuple[str, ...], folder: str) -> bool:
    return EVERYTHING in prefixes or folder.startswith(prefixes)


def _outermost(prefixes: Iterable[str]) -> tuple[str, ...]:
    kept: tuple[str, ...] = ()
    for prefix in sorted(prefixes, key=lambda it: (it != EVERYTHING, it)):
        kept += () if _includes(kept, prefix) else (prefix,)
    return kept
