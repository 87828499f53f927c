"""Holds this node's master keys, and exchanges them with other members (KEYRING).

A key is verified by its fingerprint wherever it comes from. Keys stay in memory, so a file that is lost while the node
runs is written again.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from p2pfs import errors, green
from p2pfs.buckets.master_keys import key_text, master_key_file
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.verbs import KEYRING, KeyringRequest, KeyringState
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.config import Config
from p2pfs.disks.local_store import LocalStore

log = logging.getLogger(__name__)

PEER_TIMEOUT_S = 5.0


class Keyring:
    """The master keys that this node has."""

    def __init__(self, cluster: Cluster, local: LocalStore, config: Callable[[], Config]) -> None:
        self._cluster = cluster
        self.local = local
        self.config = config
        self._old_path = config().node.data_dir / master_key_file.FILE
        self.path: Path = config().s3.master_key_file or self._old_path
        self.keys = master_key_file.load(self._old_path) | master_key_file.load(self.path)
        """By fingerprint."""
        self.error = ""
        """Why the last attempt to save failed, or empty."""
        self.changes = green.Signal()
        """Notified after each `save` that leaves any keys."""
        self._saved: list[str] = []
        self._lock = green.Semaphore(1)

    def save(self, added: Iterable[Key] = (), erased: Callable[[], Collection[str]] = tuple) -> None:
        """Add keys, and bring the file up to date. A failure sets `error`.

        `erased` returns fingerprints to drop. No key is added between its call and the write, so a key that is imported
        again meanwhile stays.
        """
        with self._lock:
            dropped = erased()
            keys = self.keys | {key.fingerprint: key for key in added}
            self.keys = {fingerprint: key for fingerprint, key in keys.items() if fingerprint not in dropped}
            if self.keys:
                self.changes.notify()
            try:
                if self._cluster.has_disk_fault and self.path.is_relative_to(self._old_path.parent):
                    raise errors.NoSpace("its disk accepts no writes")  # never write into an empty mount point
                self.keys = self.local.run(self._write, list(self.keys.values()), dropped)
                if self.keys and not self._saved and (shared := self._placement()[1]):
                    log.warning(
                        "the master keys (%s) are on the same file system as the blocks (%s), so whoever gets that "
                        "disk can decrypt them; set [s3] master_key_file", self.path, shared[0],
                    )
                self._saved, self.error = list(self.keys), ""
            except errors.P2pfsError as error:
                if str(error) != self.error:
                    log.error("the master keys cannot be saved: %s", error)
                self._saved, self.error = [], str(error)

    def check(self) -> None:
        """Repair the file if it is damaged on the device, whatever the page cache has."""
        if self.keys:
            self.local.run(master_key_file.evict, self.path)
            self.save()

    def _write(self, keys: list[Key], erased: Collection[str]) -> dict[str, Key]:
        master_key_file.move(self._old_path, self.path)
        return master_key_file.save(self.path, keys, erased)

    def fetch(self, fingerprints: Iterable[str]) -> None:
        """Get those of these keys that this node lacks from the members that have them."""
        if wanted := sorted(set(fingerprints) - self.keys.keys()):
            states = self.ask_peers(KeyringRequest(want=tuple(wanted))).values()
            sent = (key for it in states for key in key_text.parse(it.keys.encode("ascii", "replace")).keys)
            if found := [key for key in sent if key.fingerprint in wanted]:
                self.save(found)

    def share(self, keys: Collection[Key] = ()) -> dict[str, KeyringState]:
        """Save keys on every member. Return the state of each one that responds, by id, including this node."""
        own = self.handle(keys, ())
        return {self._cluster.id: own, **self.ask_peers(KeyringRequest(_text_of(keys)))}

    def handle(self, added: Collection[Key], wanted: Collection[str]) -> KeyringState:
        """Respond to KEYRING: save the keys that were sent, and return those that are wanted."""
        if wanted and not added:  # without the disk, which may hang
            return KeyringState([], _text_of([self.keys[it] for it in wanted if it in self.keys]))
        self.save(added)
        file_system, shared = self._placement()
        return KeyringState(self._saved, _text_of([]), str(self.path), self.error, file_system, tuple(shared))

    def _placement(self) -> tuple[str, list[str]]:
        config = self.config()
        return self.local.run(master_key_file.placement, self.path, config.storage.disks or [config.node.data_dir])

    def ask_peers(self, request: KeyringRequest) -> dict[str, KeyringState]:
        """Send KEYRING to the other members, and return their responses by id."""
        def ask(peer: PeerClient) -> KeyringState:
            return peer.call("bulk", lambda it: it.call(KEYRING, request), PEER_TIMEOUT_S)

        return self._cluster.ask_peers(ask, PEER_TIMEOUT_S).results  # the callers report the members that are missing


def _text_of(keys: Collection[Key]) -> str:
    return key_text.encode(keys).decode()
