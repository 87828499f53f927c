"""Fetches names from the node for completion, quickly or not at all. It never prints or prompts."""

from __future__ import annotations

import contextlib
import glob
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from p2pfs import errors

if TYPE_CHECKING:
    from p2pfs.client import Client
    from p2pfs.client.api.names import NamesApi

ASK_S = 0.5
"""Timeout for the node's response."""
MAX_CANDIDATES = 1001
"""Maximum number of candidates; nobody reads more."""
BUCKETS = "s3://"
OF_OPERATORS = ("NODE", "ACCESS_KEY")
"""Kinds that need the full `Client`."""


def names(client: NamesApi, kind: str, start: str) -> list[str]:
    """Return the names with the prefix `start`. `kind` is an uppercase placeholder of the usage text."""
    ask: dict[str, Callable[[], Iterable[str]]] = {
        "REF": lambda: _refs(client, start),
        "NAME": lambda: client.complete(start),
        "REMOVED": lambda: (row.name for row in client.removed(pattern=f"{glob.escape(start)}*")),
        "BUCKET": lambda: (bucket.name for bucket in client.buckets()),
        "NODE": lambda: (peer.name for peer in cast("Client", client).peers()),
        "ACCESS_KEY": lambda: (key.access_key for key in cast("Client", client).access_keys()),
    }
    return _some(ask[kind], start)


def _some(ask: Callable[[], Iterable[str]], start: str) -> list[str]:
    """Return the distinct matching names that arrived before any error or timeout."""
    found: dict[str, None] = {}
    with contextlib.suppress(errors.P2pfsError, OSError):
        for name in itertools.islice(
            (name for name in ask() if name.startswith(start) and _can_be_typed(name)), MAX_CANDIDATES
        ):
            found[name] = None
    return list(found)


def _can_be_typed(name: str) -> bool:
    """Reject names with control characters, because shells print candidates unescaped."""
    return bool(name) and name.replace("\u3000", " ").replace("\u00a0", " ").isprintable()


def _refs(client: NamesApi, start: str) -> Iterator[str]:
    """Yield pins, paths inside them, and objects. A sole match that is a directory is also offered with a slash."""
    if start.startswith(BUCKETS):
        yield from _objects(client, start)
        return
    found = _some(lambda: client.complete(start), start)
    folder, slash, _ = start.rpartition("/")
    if slash:
        found += _some(
            lambda: (f"{folder}/{entry.name}{'/' * (entry.type == 'directory')}" for entry in client.ls(folder)), start
        )
    if len(found) == 1:
        name = found.pop().rstrip("/")
        found += [name, f"{name}/"] if client.stat(name).type == "directory" else [name]
    yield from found
    if start and BUCKETS.startswith(start):
        yield BUCKETS


def _objects(client: NamesApi, start: str) -> Iterator[str]:
    """Yield bucket names, or object keys up to their next slash."""
    bucket, slash, _ = start.removeprefix(BUCKETS).partition("/")
    if not slash:
        yield from (f"{BUCKETS}{bucket.name}/" for bucket in client.buckets())
        return
    for entry in client.ls(start):
        key = f"{BUCKETS}{bucket}/{entry.name}"
        end = key.find("/", len(start))
        yield key if end < 0 else key[: end + 1]
