"""How many more blocks a node keeps in flight for its `[storage] disks`.

A hard disk is fast only if many blocks share each sync, and several disks are fast only if none runs out of requests.
Every block in flight holds a buffer, so the pools and the read windows grow with the number of disks, as far
as the memory allows.
"""

from p2pfs.base import linux
from p2pfs.config import Config, machine
from p2pfs.disks.buffers import BufferPool
from p2pfs.protocol.wire import MAX_BLOCK

MAX_DISKS = 8
"""More disks add nothing: one process cannot keep more of them busy."""
OWN_PER_DISK = 48
SERVE_PER_DISK = 16
PACED_PER_DISK = 8
"""Clients' streams go in runs, which put two default leaves into a buffer."""
THREADS_PER_DISK = 56
"""A request holds one of the node's threads while it waits for a disk."""
READS_PER_DISK = 8
"""Consecutive blocks are on random disks, so a window needs several blocks for each disk to leave none idle."""
BYTES_PER_DISK = (OWN_PER_DISK + SERVE_PER_DISK + PACED_PER_DISK) * MAX_BLOCK
IDLE_BYTES = 128 * 1024**2
"""What a node and its gateway take without any transfer."""
SMALL_MACHINE_BYTES = 768 * 1024**2


def choose_page_size() -> None:
    """A leaf fills half of its buffer, but a huge page makes all of it take memory. A small machine cannot afford that.
    """
    if machine.memory_bytes() < SMALL_MACHINE_BYTES:
        linux.disable_huge_pages()


def spare_bytes(config: Config) -> int:
    """Return the memory for blocks in flight beyond `[node] buffers`, which spools and copies double.

    Half of the memory is left to the system, the page cache and the audit.
    """
    return max(0, machine.memory_bytes() // 2 - IDLE_BYTES - 2 * config.node.buffers)


def busy_disks(config: Config) -> int:
    """Return for how many of its disks the node has the memory to keep more blocks in flight."""
    return min(len(config.storage.disks), spare_bytes(config) // BYTES_PER_DISK)


def scale_pools(disks: int, own: BufferPool, serve: BufferPool, paced: BufferPool) -> None:
    """Grow the pools for this many disks. They do not shrink before the next start."""
    for pool, per_disk in ((own, OWN_PER_DISK), (serve, SERVE_PER_DISK), (paced, PACED_PER_DISK)):
        pool.grow(per_disk * min(disks, MAX_DISKS))


def extra_threads(disks: int) -> int:
    """Return how many threads a node needs beyond `[node] disk_threads`."""
    return THREADS_PER_DISK * min(disks, MAX_DISKS)


def read_window(usual: int, disks: int) -> int:
    """Return how many blocks one reader fetches at a time."""
    return max(usual, READS_PER_DISK * min(disks, MAX_DISKS))
