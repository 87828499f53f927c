"""Opens a node's block store, at its start."""

from __future__ import annotations

from p2pfs.config import Config
from p2pfs.node.disks.disk_manager import use_disks
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.datadir import WITH_DISKS
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.multi_store import MultiDiskStore
from p2pfs.store.meta.ledger_recovery import keeping_vote


def open_disks(config: Config, node_id: str) -> tuple[LocalStore, DiskSet]:
    """Open `data_dir`, which the caller has locked, and the disks that the configuration lists."""
    data_dir, storage = config.node.data_dir, config.storage
    is_direct = storage.page_cache == "reread"
    store = DiskStore(data_dir, storage.max_size or None, storage.reserve_free, is_direct=is_direct)
    disks = DiskSet(str(data_dir), store, node_id, is_direct)
    local = LocalStore(MultiDiskStore(disks), config.node.disk_threads)
    with keeping_vote(data_dir / "ledger.sqlite", node_id, WITH_DISKS if storage.disks else 0):
        use_disks(local, disks, config)
    return local, disks
