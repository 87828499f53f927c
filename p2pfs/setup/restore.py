"""`p2pfs-node restore`: brings a node back from its disks, with its configuration file or with a recovery kit."""

from __future__ import annotations

import contextlib
import os
import shlex
from pathlib import Path

from p2pfs import errors, ini
from p2pfs.client.encryption_secrets import Secrets, ask_passphrase
from p2pfs.client.kit_file import read_kit
from p2pfs.config import load
from p2pfs.core.recovery_kit import Kit
from p2pfs.setup.node_files import SECRET_FILE
from p2pfs.setup.restore_config import RestoredConfig
from p2pfs.setup.restore_data import DataRestore, unrecovered
from p2pfs.setup.s3_quickstart import CONFIG
from p2pfs.setup.service_user import (
    CONFIG_DIR,
    DATA_DIR,
    UNIT,
    is_service_config,
    switch_to_owner,
    switch_to_service_user,
)
from p2pfs.store.datadir import disk_errors, lock_data_dir
from p2pfs.store.disks import metadata_restore, registry
from p2pfs.store.disks.metadata_copy import FOLDER, LEDGER
from p2pfs.store.meta.catalog import ACCEPT_LOSS
from p2pfs.store.meta.members_file import has_other_members

MIN_TIMEOUT_S = 30.0
"""Long enough for a disk to spin up."""


def restore(path: str, options: list[str]) -> list[str]:
    """Restore the node that this configuration describes, and return the lines to print. Raises P2pfsError."""
    file = Path(ini.absolute(os.path.expanduser(path)))
    switch_to_service_user(file)
    config = load(path, options)
    data_dir, storage = Path(os.path.abspath(config.node.data_dir)), config.storage
    paths = [os.path.abspath(it) for it in storage.disks]
    data = DataRestore(data_dir, paths, config.node.id, max(MIN_TIMEOUT_S, storage.disk_timeout))
    data.set_aside_other_node()
    lines = data.run(opens_buckets=False) or _refuse_current(data_dir)
    start = f"systemctl start {UNIT}" if is_service_config(file) else f"p2pfs-node -c {shlex.quote(path)}"
    lines += unrecovered(data_dir, config.s3.master_key_file)
    return [*lines, "", "Start it:", f"  {start}", *_next_steps(data_dir, False)]


def restore_machine(
    folder: str, disks: list[str], kit_path: str | None, passphrase_file: str | None, options: list[str]
) -> list[str]:
    """Make a node in `folder` that starts and serves, and return the lines to print. Raises P2pfsError."""
    if not folder or not (disks or kit_path):
        raise errors.UsageError("name the node's directory with --data, and the directories of its disks")
    if passphrase_file is not None and kit_path is None:
        raise errors.UsageError("--passphrase-file is for the kit; name that with --kit")
    data_dir = Path(os.path.abspath(os.path.expanduser(folder)))
    secrets = Secrets(None, lambda: ask_passphrase(passphrase_file, is_new=False))
    kit = None if kit_path is None else read_kit(os.path.expanduser(kit_path), secrets.passphrase)
    paths = list(dict.fromkeys(os.path.abspath(os.path.expanduser(it)) for it in disks))
    if kit is not None and not paths:
        return _restore_without_disks(data_dir, kit, options)
    paths, absent = _with_known_disks(paths)
    data = DataRestore(data_dir, paths, "", MIN_TIMEOUT_S)
    config = None
    if kit is not None or options or not data.is_same_node:
        config = RestoredConfig(data_dir, data.copies, [*paths, *absent], kit, options)
    as_user = _prepare(data_dir, paths, Path(data.copies[0][0], FOLDER))
    data.set_aside_other_node()
    if config is not None:  # first, since a data directory without it could not be restored again
        with contextlib.closing(lock_data_dir(data_dir)):
            written = config.write()
    lines = data.run(opens_buckets=True)
    if config is None:
        key_file = metadata_restore.stored_settings(data.copies).get("s3.master_key_file")
        lines = [*(lines or _refuse_current(data_dir)), *unrecovered(data_dir, Path(key_file) if key_file else None)]
        return [*lines, "", "Start the node as you did before.", *_next_steps(data_dir, True)]
    config.release_cluster()
    lines += [f"The disk {it} is absent: mount it, or `p2pfs-cli disk forget` it once the node runs." for it in absent]
    lines += [*config.remarks, *unrecovered(data_dir, written.s3.master_key_file, config.has_secret)]
    return [*lines, *_how_to_start(data_dir, config, as_user), *_next_steps(data_dir, True)]


def _restore_without_disks(data_dir: Path, kit: Kit, options: list[str]) -> list[str]:
    if listed := kit.settings.get("storage.disks"):
        raise errors.UsageError(f"name the directories of the node's disks too; they were {listed}")
    if not metadata_restore.is_unused(data_dir):
        raise errors.Refused(f"{data_dir} holds the data of a node; name an empty directory")
    config = RestoredConfig(data_dir, [], [], kit, options)
    as_user = _prepare(data_dir, [], data_dir)
    with contextlib.closing(lock_data_dir(data_dir)):
        config.write()
    return [
        f"Wrote {data_dir / CONFIG}, the secret and the master keys for a new node.", *config.remarks,
        "Not recovered: the content, as the node had no [storage] disks. It comes from other members, or from backups.",
        *_how_to_start(data_dir, config, as_user),
    ]


def _how_to_start(data_dir: Path, config: RestoredConfig, as_user: str) -> list[str]:
    if str(data_dir) == DATA_DIR and os.path.isdir(CONFIG_DIR):
        return ["", "Start it:", f"  cp -p {data_dir / CONFIG} {CONFIG_DIR}/ && systemctl enable --now {UNIT}"]
    return ["", f"Start it{as_user}:", f"  {config.start_command}"]


def _with_known_disks(paths: list[str]) -> tuple[list[str], list[str]]:
    """Add the disks that the markers list and that are where they were. Return all those, and the absent ones."""
    markers = [it for it in map(_marker, metadata_restore.used_disks(paths, MIN_TIMEOUT_S)) if it is not None]
    records = {it.id: it for it in sorted((it for m in markers for it in m.records), key=lambda it: it.revision)}
    others = {
        it.path: it.id for it in records.values() if it.mode in (registry.ACTIVE, registry.DRAINING)
        and it.path not in paths and all(it.id != marker.disk for marker in markers)
    }
    found = [
        path for path in metadata_restore.used_disks(list(others), MIN_TIMEOUT_S)
        if (marker := _marker(path)) and marker.disk == others[path]
    ]
    return [*paths, *found], [path for path in others if path not in found]


def _marker(path: str) -> registry.DiskList | None:
    with contextlib.suppress(OSError, errors.Refused):  # the node reports it
        return registry.read_marker(path)
    return None


def _prepare(data_dir: Path, disks: list[str], owned: Path) -> str:
    """Create the directory. Root hands it to the user who owns `owned`, becomes that user, and returns words for it."""
    with disk_errors(f"cannot make {data_dir}"):
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        info = data_dir.stat()
        if info.st_uid not in (0, owned.stat().st_uid):  # as when a new installation numbers its users differently
            command = shlex.join(["chown", "-R", f"{info.st_uid}:{info.st_gid}", *disks])
            raise errors.Refused(f"{data_dir} and the disks belong to different users; run `{command}` as root first")
        if info.st_uid == 0 and not metadata_restore.is_unused(data_dir):
            return ""  # its node has run as root
        user = switch_to_owner(owned, [data_dir.resolve(), data_dir / SECRET_FILE])
    return user and f" as the user {user}"


def _refuse_current(data_dir: Path) -> list[str]:
    raise errors.Refused(f"{data_dir} holds the data of a node, and its disks have nothing newer; start that node")


def _next_steps(data_dir: Path, are_buckets_open: bool) -> list[str]:
    lines = ["", "The last changes may be missing, so it collects no garbage until its metadata is confirmed."]
    has_buckets = (data_dir / LEDGER).exists()
    if has_buckets and are_buckets_open:
        lines.append("Buckets open at once: an object that is missing is answered with 404, or with an older version.")
    if has_other_members(data_dir):
        return [*lines, "Another member does that."]
    is_closed = has_buckets and not are_buckets_open
    return [
        *lines, "It knows no other member. Once it runs, check its pins with `p2pfs-cli ls`"
        f"{' and its buckets with `p2pfs-cli ls s3://`' * (has_buckets and are_buckets_open)}, and accept what it has:",
        *(["  p2pfs-cli ledger accept-loss    # buckets are closed until then"] if is_closed else []),
        f"  touch {shlex.quote(str(data_dir / ACCEPT_LOSS))}    # and restart the node",
    ]
