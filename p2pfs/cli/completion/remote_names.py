"""Names that the node knows, for completion: soon, or not at all. Nothing is printed, and nobody is asked."""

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
"""A node that takes longer is not waited for."""
MOST = 1001
"""Nobody reads more."""
BUCKETS = "s3://"
OF_OPERATORS = ("NODE", "ACCESS_KEY")
"""Kinds that need a whole `Client`."""


def names(client: NamesApi, kind: str, start: str) -> list[str]:
    """What of this kind begins so: a word in capitals of the usage text."""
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
    """What came in time, each name once."""
    found: dict[str, None] = {}
    with contextlib.suppress(errors.P2pfsError, OSError):
        for name in itertools.islice((name for name in ask() if name.startswith(start) and _can_be_typed(name)), MOST):
            found[name] = None
    return list(found)


def _can_be_typed(name: str) -> bool:
    """A shell prints candidates as they are: what a terminal would obey is none."""
    return bool(name) and name.replace("\u3000", " ").replace("\u00a0", " ").isprintable()


def _refs(client: NamesApi, start: str) -> Iterator[str]:
    """Pins, what is inside of them, and objects of buckets. A directory that is alone comes with / as well."""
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
    """Buckets, or keys up to their next slash."""
    bucket, slash, _ = start.removeprefix(BUCKETS).partition("/")
    if not slash:
        yield from (f"{BUCKETS}{bucket.name}/" for bucket in client.buckets())
        return
    for entry in client.ls(start):
        key = f"{BUCKETS}{bucket}/{entry.name}"
        end = key.find("/", len(start))
        yield key if end < 0 else key[: end + 1]
