"""Handles KIT, which gives out the node's recovery kit, and tells when a new one is due."""

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfs import errors
from p2pfs.access.fallback_secret import load_own_secret
from p2pfs.backup import verbs
from p2pfs.backup.recovery_kit import Kit
from p2pfs.backup.verbs import KitEnd, SavedKit
from p2pfs.buckets.master_keys.escrow import kit_digest
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.master_key_status import exportable_keys, mark_exported
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.recovery_keys import configured_secrets
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.disks.datadir import disk_error
from p2pfs.disks.local_store import LocalStore
from p2pfs.metadata_copy.settings_file import settings_of
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol.verbs import MAX_PART

MAX_FILE_BYTES = 1024 * 1024
log = logging.getLogger(__name__)


@dataclass
class KitMaker:
    """Makes this node's recovery kit."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    master_keys: MasterKeys

    @handles(verbs.NOTE_KIT)
    def note_saved(self, session: Session, request: SavedKit) -> None:
        """Record that a kit with these contents is saved outside the node."""
        keys, digests = self.master_keys, set(request.contents)
        with contextlib.suppress(errors.NoSpace, errors.Unreachable, errors.DeadlinePassed, errors.Unready):
            keys.recovery.note_kit(digests)  # or else only the remarks stay
            if saved := {it for it, key in keys.keyring.keys.items() if kit_digest(key.material) in digests}:
                mark_exported(keys, saved)

    def kit_remark(self) -> str:
        """Return why the node needs a new kit. Returns "" if it does not, or if its files cannot be read now."""
        with contextlib.suppress(errors.P2pfsError):
            if (saved := self.master_keys.recovery.last_kit()) is None:
                return "no recovery kit was made since it was set up or restored; only a kit saves its keys"
            contents = self.make_kit([]).contents()  # with these, it recovers the master keys
            if lacking := [contents[it] for it in sorted(contents.keys() - saved)]:
                return f"its recovery kit lacks {lacking[0]}{' and more' * (len(lacking) > 1)}"
        return ""

    def make_kit(self, keys: list[Key]) -> Kit:
        """Return the kit with these master keys. Raises P2pfsError if a file cannot be read."""
        config = self.config()
        own_secret = "" if config.secrets else self.local.run(load_own_secret, config.node.data_dir)
        files = {str(path): self.local.run(_read, path) for path in _named_files(config)}
        for path in (path for it in config.oidc.providers for path in it.files.values()):
            with contextlib.suppress(errors.P2pfsError):  # a node runs without these, and the provider can replace them
                files[path] = self.local.run(_read, Path(path))
        secrets = [it.reveal() for it in config.secrets]
        made = set(self.master_keys.recovery.secrets()) - set(self.local.run(configured_secrets, config))
        recovery_secret = min(made, default=b"")
        return Kit(self.cluster.id, settings_of(config), secrets, own_secret, files, keys, recovery_secret)

    @handles(verbs.MAKE_KIT)
    def send_kit(self, session: Session, request: None) -> KitEnd:
        """Send the kit in parts."""
        keys, missing = exportable_keys(self.master_keys)
        data = self.make_kit(keys).encode()
        log.info("giving out the recovery kit")
        for start in range(0, len(data), MAX_PART):
            session.part(data[start : start + MAX_PART])
        return KitEnd(missing)


def _named_files(config: Config) -> list[Path]:
    cluster, gateway = config.cluster, config.gateway
    paths = [cluster.tls_cert, cluster.tls_key, cluster.tls_ca, gateway.tls_cert, gateway.tls_key]
    paths += [path for it in config.s3.webhooks + config.alerts.webhooks for path in (it.token_file, it.ca_file)]
    return [path for path in paths if path is not None]


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(MAX_FILE_BYTES)  # the configuration accepts no longer one
    except OSError as error:
        raise disk_error(f"cannot read {path}", error) from error
