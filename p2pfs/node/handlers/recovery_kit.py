"""Handles KIT, which gives out the node's recovery kit, and tells when a new one is due."""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from p2pfs import errors
from p2pfs.config import Config
from p2pfs.core.master_keys.key_text import Key
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.verbs import MAX_PART
from p2pfs.core.protocol.wire import Line
from p2pfs.core.recovery_kit import Kit
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.master_key_requests import exportable_keys, mark_exported
from p2pfs.node.handlers.services import Services
from p2pfs.node.members.fallback_secret import load_own_secret
from p2pfs.node.meta.keyring import texts
from p2pfs.store.datadir import disk_error
from p2pfs.store.disks.settings_file import settings_of

log = logging.getLogger(__name__)

SAVED_KEY = "recovery_kit"
"""In the catalog's metadata: the digests of what the last kit has."""
MAX_FILE_BYTES = 1024 * 1024


def handle_kit(services: Services, session: Session, line: Line) -> None:
    """KIT: send the kit in parts, or note that the client has saved it."""
    request = wire.parse_json(session.body(), dict)
    if request.get("do") == "make":
        keys, missing = exportable_keys(services)
        data = _kit(services, keys).encode()
        log.info("giving out the recovery kit")
        for start in range(0, len(data), MAX_PART):
            session.part(data[start : start + MAX_PART])
        session.reply(wire.dump_json({"missing": missing}))
    elif request.get("do") == "saved":
        _note_saved(services, set(texts(request, "contents")))
        session.reply(b"{}")
    else:
        raise errors.ProtocolError("the KIT action must be make or saved")


def _note_saved(services: Services, digests: set[str]) -> None:
    catalog, keys = services.replicated_catalog, services.master_keys.keyring.keys
    saved = {it for it, key in keys.items() if Kit("", {}, [], "", {}, [key]).contents().keys() <= digests}
    with contextlib.suppress(errors.NoSpace, errors.Unreachable, errors.DeadlinePassed, errors.Unready):
        catalog.run(catalog.catalog.set_meta, SAVED_KEY, " ".join(sorted(digests)))  # or else only the remarks stay
        if saved:
            mark_exported(services, saved)


def kit_remark(services: Services) -> str:
    """Return why the node needs a new kit. Returns "" if it does not, or if its files cannot be read now."""
    catalog = services.replicated_catalog
    with contextlib.suppress(errors.P2pfsError):
        if (saved := catalog.run(catalog.catalog.get_meta, SAVED_KEY)) is None:
            return "it has no recovery kit, so its keys would be lost with its system disk"
        contents = _kit(services, list(services.master_keys.keyring.keys.values())).contents()
        if lacking := [contents[it] for it in sorted(contents.keys() - set(saved.split()))]:
            return f"its recovery kit lacks {lacking[0]}{' and more' * (len(lacking) > 1)}"
    return ""


def _kit(services: Services, keys: list[Key]) -> Kit:
    config = services.config
    own_secret = "" if config.secrets else services.local.run(load_own_secret, config.node.data_dir)
    files = {str(path): services.local.run(_read, path) for path in _named_files(config)}
    secrets = [it.reveal() for it in config.secrets]
    return Kit(services.cluster.id, settings_of(config), secrets, own_secret, files, keys)


def _named_files(config: Config) -> list[Path]:
    cluster, gateway = config.cluster, config.gateway
    paths = [cluster.tls_cert, cluster.tls_key, cluster.tls_ca, gateway.tls_cert, gateway.tls_key]
    paths += [path for it in config.s3.webhooks for path in (it.token_file, it.ca_file)]
    return [path for path in paths if path is not None]


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(MAX_FILE_BYTES)  # the configuration accepts no longer one
    except OSError as error:
        raise disk_error(f"cannot read {path}", error) from error
