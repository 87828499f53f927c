"""Implements `p2pfs-node s3`, which turns an empty directory into an S3 server with an access key and buckets."""

from __future__ import annotations

import contextlib
import time
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.config import Config, new_secret
from p2pfs.core.meta.buckets import BUCKET, may_be_bucket
from p2pfs.core.meta.ledger import ABSENT, Change, RowKey
from p2pfs.core.protocol import wire
from p2pfs.net.connection import Connection, connect
from p2pfs.setup.node_files import Site, is_there

CONFIG = "node.ini"
CONNECT_S = 10.0
ROLE = "admin"


class Wanted(NamedTuple):
    """The access key and buckets that environment variables request."""

    access_key: str = ""
    """Empty to use an existing admin key or generate one."""
    secret_key: str = ""
    buckets: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Wanted({self.access_key!r}, buckets={self.buckets})"


class Key(NamedTuple):
    """An access key. `is_news` is True if it was just created with a random secret."""

    access_key: str
    secret_key: str
    is_news: bool

    def __repr__(self) -> str:
        return f"Key({self.access_key!r})"


def take_wanted(environ: MutableMapping[str, str]) -> Wanted:
    """Read the settings and remove them from the environment, so no child inherits the secret. Raises ConfigError."""
    pairs = [
        [environ.pop(name, "") for name in names]
        for names in (("P2PFS_S3_ACCESS_KEY", "P2PFS_S3_SECRET_KEY"), ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"))
    ]
    access_key, secret_key = next(filter(any, pairs), ["", ""])
    if bool(access_key) != bool(secret_key):
        raise errors.ConfigError("P2PFS_S3_ACCESS_KEY and P2PFS_S3_SECRET_KEY must be set together")
    buckets = tuple(environ.pop("P2PFS_S3_BUCKETS", "").replace(",", " ").split())
    for name in buckets:
        if not may_be_bucket(name):
            raise errors.ConfigError(
                f"P2PFS_S3_BUCKETS: {name[:80]!r} is not a bucket name: 3 to 63 of a-z, 0-9, hyphens and dots"
            )
    return Wanted(access_key, secret_key, buckets)


def settle(folder: str, options: list[str]) -> str:
    """Create a node in `folder` unless one exists, and return its configuration path. Raises Refused, ConfigError."""
    path = str(Path(folder).expanduser() / CONFIG)
    if not is_there(Path(path)):
        site = Site(path, [f"node.data_dir={folder}", *options])
        with site.held():
            site.settle([new_secret()])
    return path


def open_shop(config: Config, wanted: Wanted) -> Key:
    """Make sure that the running node has an access key and the requested buckets. Raises P2pfsError."""
    with contextlib.closing(connect(str(config.control_path), None, CONNECT_S, None)) as connection:
        key = _key(connection, wanted)
        for name in wanted.buckets:
            place = RowKey(BUCKET, "", name)
            made = Change(((place, f'{{"at":{time.time_ns() // 1_000_000}}}'),), ((place, ABSENT),))
            connection.request("CHANGE", body=wire.dump_json(made.to_wire()))  # an existing bucket is left unchanged
        return key


def _key(connection: Connection, wanted: Wanted) -> Key:
    """Return the requested key, or else the oldest unrestricted admin key. Creates or replaces the key if needed."""
    keys = _ask(connection, "KEYS", do="list")["keys"]
    able = sorted((it["created"], it["access_key"]) for it in keys if it["role"] == ROLE and not it["bucket"])
    name = wanted.access_key or (able[0][1] if able else "")
    if name in {it["access_key"] for it in keys}:
        secret = _ask(connection, "SIGNER", access_key=name)["secret_key"]
        if wanted.secret_key in ("", secret):
            return Key(name, secret, is_news=False)
        _ask(connection, "KEYS", do="remove", access_key=name)
    made = _ask(connection, "KEYS", do="new", role=ROLE, access_key=name, secret_key=wanted.secret_key)
    return Key(made["access_key"], made["secret_key"], is_news=not wanted.secret_key)


def _ask(connection: Connection, verb: str, **wish: Any) -> dict[str, Any]:
    return wire.parse_json(connection.request(verb, body=wire.dump_json(wish)), dict)


def greeting(url: str, key: Key, is_terminal: bool) -> str:
    """Format the environment variables for S3 clients. Outside a terminal, the secret is shown only when new."""
    lines = [f"AWS_ENDPOINT_URL={url.rstrip('/')}", f"AWS_ACCESS_KEY_ID={key.access_key}"]
    if key.is_news or is_terminal:
        lines.append(f"AWS_SECRET_ACCESS_KEY={key.secret_key}")
    else:
        lines.append("# the secret is unchanged; p2pfs-cli s3 key new makes another key")
    return "\n".join(lines) + "\n"
