"""`p2pfs-node restore`: rebuilds a lost data directory from the copy of the metadata on the node's disks."""

from __future__ import annotations

import os
import shlex
import time
from pathlib import Path

from p2pfs import ini
from p2pfs.config import load
from p2pfs.setup.service_user import UNIT, is_service_config, switch_to_service_user
from p2pfs.store.disks import metadata_restore
from p2pfs.store.disks.metadata_copy import LEDGER
from p2pfs.store.meta.catalog import ACCEPT_LOSS
from p2pfs.store.meta.members_file import load_members

MIN_TIMEOUT_S = 30.0
"""Long enough for a disk to spin up."""


def restore(path: str, options: list[str]) -> list[str]:
    """Restore the node that this configuration describes, and return the lines to print. Raises P2pfsError."""
    file = Path(ini.absolute(os.path.expanduser(path)))
    switch_to_service_user(file)
    config = load(path, options)
    data_dir, storage = config.node.data_dir, config.storage
    disk, manifest, skipped = metadata_restore.restore(
        os.path.abspath(data_dir), [os.path.abspath(it) for it in storage.disks], config.node.id,
        max(MIN_TIMEOUT_S, storage.disk_timeout),
    )
    written = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(manifest.time))
    start = f"systemctl start {UNIT}" if is_service_config(file) else f"p2pfs-node -c {shlex.quote(path)}"
    lines = [
        *(f"Skipped: {reason}" for reason in dict.fromkeys(skipped)),
        f"Restored {data_dir} of node {manifest.node} from {disk}, as of {written}.", "", "Start it:", f"  {start}", "",
        "Later changes may be missing, so it collects no garbage until another member has confirmed its metadata.",
    ]
    if any(member.state in ("alive", "suspect", "dead") for member in load_members(data_dir)):
        return lines
    return [
        *lines, "The disks have no master keys: if `p2pfs-cli status` misses them, run `p2pfs-cli s3 kms import FILE`.",
        "It knows no other member. Once it runs, and you have checked `p2pfs-cli ls`, accept what it has:",
        *(["  p2pfs-cli ledger accept-loss    # buckets are closed until then"] if LEDGER in manifest.files else []),
        f"  touch {shlex.quote(str(data_dir / ACCEPT_LOSS))}    # and restart the node",
    ]
