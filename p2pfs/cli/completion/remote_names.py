"""Fetches names from the node for completion, quickly or not at all. It never prints or prompts."""

from __future__ import annotations

import contextlib
import glob
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from p2pfs import errors
from p2pfs.base.terminal import is_text

if TYPE_CHECKING:
    from p2pfs.client import Client
    from p2pfs.client.api.list_and_remove import NamesApi

REQUEST_TIMEOUT_S = 0.5
"""Timeout for the node's response."""
MAX_CANDIDATES = 1001
"""Maximum number of candidates; nobody reads more."""
S3_SCHEME = "s3://"
ADMIN_KINDS = ("NODE", "DISK", "ACCESS_KEY")
"""Kinds that need the full `Client`."""


def names(client: NamesApi, kind: str, prefix: str) -> list[str]:
    """Return the names that start with `prefix`. `kind` is an uppercase placeholder of the usage text."""
    lookups: dict[str, Callable[[], Iterable[str]]] = {
        "REF": lambda: _refs(client, prefix),
        "NAME": lambda: client.complete(prefix),
        "REMOVED": lambda: (row.name for row in client.removed(pattern=f"{glob.escape(prefix)}*")),
        "BUCKET": lambda: (bucket.name for bucket in client.buckets()),
        "NODE": lambda: (peer.name for peer in cast("Client", client).peers()),
        "DISK": lambda: _disks(cast("Client", client)),
        "ACCESS_KEY": lambda: (key.access_key for key in cast("Client", client).access_keys()),
    }
    return _collect(lookups[kind], prefix)


def _disks(client: Client) -> Iterator[str]:
    """Yield the paths and ids of the connected node's disks."""
    for disk in client.disks(cluster=False):
        if disk.id not in ("", "data_dir"):
            yield from (disk.path, disk.id)


def _collect(lookup: Callable[[], Iterable[str]], prefix: str) -> list[str]:
    """Return the distinct matching names that arrived before any error or timeout."""
    matches: dict[str, None] = {}
    with contextlib.suppress(errors.P2pfsError, OSError):
        for name in itertools.islice(  # shells print candidates unescaped
            (name for name in lookup() if name and name.startswith(prefix) and is_text(name)), MAX_CANDIDATES
        ):
            matches[name] = None
    return list(matches)


def _refs(client: NamesApi, prefix: str) -> Iterator[str]:
    """Yield pins, paths inside them, and objects. A sole match that is a directory is also offered with a slash."""
    if prefix.startswith(S3_SCHEME):
        yield from _objects(client, prefix)
        return
    matches = _collect(lambda: client.complete(prefix), prefix)
    folder, slash, _ = prefix.rpartition("/")
    if slash:
        matches += _collect(
            lambda: (f"{folder}/{entry.name}{'/' * (entry.type == 'directory')}" for entry in client.ls(folder)), prefix
        )
    if len(matches) == 1:
        name = matches.pop().rstrip("/")
        matches += [name, f"{name}/"] if client.stat(name).type == "directory" else [name]
    yield from matches
    if prefix and S3_SCHEME.startswith(prefix):
        yield S3_SCHEME


def _objects(client: NamesApi, prefix: str) -> Iterator[str]:
    """Yield bucket names, or object keys up to their next slash."""
    bucket, slash, _ = prefix.removeprefix(S3_SCHEME).partition("/")
    if not slash:
        yield from (f"{S3_SCHEME}{bucket.name}/" for bucket in client.buckets())
        return
    for entry in client.ls(prefix):
        key = f"{S3_SCHEME}{bucket}/{entry.name}"
        end = key.find("/", len(prefix))
        yield key if end < 0 else key[: end + 1]
