"""Finds the secrets under which this node puts master keys in escrow, and remembers what its last kit has."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from p2pfs.config import Config, new_secret
from p2pfs.core.master_keys.escrow import recovery_key
from p2pfs.core.recovery_kit import digest_of
from p2pfs.node.meta.replicated_catalog import ReplicatedCatalog
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.datadir import disk_errors, write_atomically
from p2pfs.store.meta.raft_storage import require_mounted

SECRET_FILE = "recovery-secret"
SAVED_KEY = "recovery_kit"
"""In the catalog's metadata: the digests of what the last kit has."""


def recovery_secrets(config: Config) -> list[bytes]:
    """Return the secrets that every kit of the node has, and none of its data disks. Raises NoSpace, Refused."""
    if key_file := config.cluster.tls_key:
        with disk_errors(f"cannot read {key_file}"):
            return [key_file.read_bytes()]
    return [it.reveal().encode() for it in config.secrets] or [own_recovery_secret(config.node.data_dir)]


def own_recovery_secret(data_dir: Path) -> bytes:
    """Return the secret of a node that has none configured, and make it if necessary. `own-secret` is on the disks.

    If the file is lost or damaged, the keys are put in escrow again, and `doctor` asks for a new kit.
    """
    path = data_dir / SECRET_FILE
    with disk_errors(f"cannot read {path}"):
        if not path.exists():
            require_mounted(data_dir)
            write_atomically(path, new_secret().encode())
        return path.read_bytes()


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

    def all(self) -> list[bytes]:
        """Return a key for each secret."""
        return list(map(recovery_key, self.secrets()))

    def in_kit(self) -> list[bytes]:
        """Return those that the last kit has."""
        saved = self.last_kit() or ()
        return [recovery_key(it) for it in self.secrets() if digest_of(it) in saved]

    def last_kit(self) -> set[str] | None:
        """Return the digests of the last kit's contents, or None if none was made since a set-up or restore."""
        saved = self._catalog.run(self._catalog.catalog.get_meta, SAVED_KEY)
        return None if saved is None else set(saved.split())

    def note_kit(self, digests: Iterable[str]) -> None:
        """Record that a kit with these contents is saved outside the node."""
        self._catalog.run(self._catalog.catalog.set_meta, SAVED_KEY, " ".join(sorted(digests)))
