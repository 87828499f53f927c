"""Finds the secrets under which this node puts master keys in escrow, and remembers what its last kit has."""

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path

from p2pfs.buckets.master_keys import master_key_file
from p2pfs.buckets.master_keys.escrow import kit_digest, recovery_key
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.config import Config, new_secret
from p2pfs.disks.datadir import disk_errors, write_atomically
from p2pfs.disks.local_store import LocalStore
from p2pfs.ledger.storage.raft_storage import require_mounted
from p2pfs.metadata_copy.disk_copy import OWN_SECRET

SECRET_FILE = "recovery-secret"
_SECRET = re.compile(rb"[!-~]{32,}")
SAVED_KEY = "recovery_kit"
"""In the catalog's metadata: the digests of what the last kit has."""
RESTORED_FILE = "restored-kit"
"""In `data_dir`: those of the kit that `restore` was given, which counts until another is made."""


def configured_secrets(config: Config) -> list[bytes]:
    """Return the cluster secrets, or under an operator's CA the node's private key. Every kit has them."""
    if key_file := config.cluster.tls_key:
        with disk_errors(f"cannot read {key_file}"):
            return [key_file.read_bytes()]
    return [it.reveal().encode() for it in config.secrets]


def recovery_secrets(config: Config) -> list[bytes]:
    """Return the secrets for escrows, which a thief of the blocks gets no sooner than the master keys.

    That rules out `own-secret`, which is copied to the disks, and a secret that is nearer to the blocks than the key
    file is. Such a node makes a secret beside that file. Raises NoSpace, Refused.
    """
    secrets, secret_file = configured_secrets(config), config.cluster.tls_key or config.cluster.secret_file
    with contextlib.suppress(OSError):  # it may have become the cluster's, to keep the access keys
        on_disks = (config.node.data_dir / OWN_SECRET).read_bytes().strip()
        secrets = [it for it in secrets if it != on_disks]
    own = own_secret_path(config)
    if secrets and (secret_file is None or _nearness(secret_file, config) <= _nearness(own, config)):
        return secrets
    with disk_errors(f"cannot read {own}"):
        if not (own.exists() and _SECRET.fullmatch(own.read_bytes())):  # anyone could guess an erased one
            require_mounted(config.node.data_dir)
            write_atomically(own, new_secret().encode())
            if not os.path.samefile(own.parent, config.node.data_dir):  # the keys have moved
                (config.node.data_dir / SECRET_FILE).unlink(missing_ok=True)
        return [own.read_bytes()]


def opening_keys(config: Config) -> list[bytes]:
    """Return a key for every secret of the node, since another may have used any. Raises NoSpace, Refused."""
    secrets = configured_secrets(config)
    with contextlib.suppress(OSError):
        secrets.append(own_secret_path(config).read_bytes())
    return list(map(recovery_key, secrets))


def own_secret_path(config: Config) -> Path:
    """Return where a node keeps the recovery secret that it has made."""
    key_file = config.s3.master_key_file or config.node.data_dir / master_key_file.FILE
    return Path(os.path.realpath(key_file)).with_name(SECRET_FILE)


def _nearness(path: Path, config: Config) -> tuple[bool, bool]:
    """Return whether a file is on a file system with blocks, and whether it is even in their directory."""
    folders = config.storage.disks or [config.node.data_dir]
    is_inside = any(Path(os.path.realpath(path)).is_relative_to(os.path.realpath(it)) for it in folders)
    return bool(master_key_file.placement(path, folders)[1]), is_inside


class RecoveryKeys:
    """The recovery keys of a running node. The methods raise NoSpace and Refused."""

    def __init__(self, local: LocalStore, catalog: ReplicatedCatalog, config: Callable[[], Config]) -> None:
        self._local, self._catalog, self._config = local, catalog, config
        self._loaded: tuple[Config, list[bytes]] | None = None

    def secrets(self) -> list[bytes]:
        """See `recovery_secrets`."""
        config = self._config()
        if self._loaded is None or self._loaded[0] is not config:
            self._loaded = config, self._local.run(recovery_secrets, config)
        return self._loaded[1]

    def for_wrapping(self) -> list[bytes]:
        """Return a key for each of those."""
        return list(map(recovery_key, self.secrets()))

    def for_opening(self) -> list[bytes]:
        """Return all that this node has."""
        return self._local.run(opening_keys, self._config())

    def in_kit(self) -> list[bytes]:
        """Return those of `for_wrapping` that the last kit has."""
        saved = self.last_kit() or ()
        return [recovery_key(it) for it in self.secrets() if kit_digest(it) in saved]

    def last_kit(self) -> set[str] | None:
        """Return the digests of the last kit's contents, or None if the node knows of none."""
        saved = self._catalog.run(self._catalog.catalog.get_meta, SAVED_KEY)
        if saved is None:
            with contextlib.suppress(OSError, ValueError):
                saved = self._local.run((self._config().node.data_dir / RESTORED_FILE).read_text)
        return None if saved is None else set(saved.split())

    def note_kit(self, digests: Iterable[str]) -> None:
        """Record that a kit with these contents is saved outside the node."""
        self._catalog.run(self._catalog.catalog.set_meta, SAVED_KEY, " ".join(sorted(digests)))
