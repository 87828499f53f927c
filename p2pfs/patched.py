"""Monkey-patches the standard library for gevent. A process that uses greenlets must import this first.

Threads stay native, because they do disk I/O and hashing.
"""

import os
import posix
import stat

from gevent import config, events, monkey

# gevent would scan all installed packages for plugins a dozen times, which takes longer than starting the node.
events.notify_and_call_entry_points = events.notify  # type: ignore[attr-defined]
config.track_greenlet_tree = False  # recording where a greenlet was spawned costs more than spawning it
monkey.patch_all(thread=False)
_close_with_gevent = os.close


def _close(fd: int) -> None:
    """gevent calls fstat first, which fails on XFS after a disk error. The open file would prevent an unmount."""
    try:
        is_file = stat.S_IFMT(os.fstat(fd).st_mode) in (stat.S_IFREG, stat.S_IFDIR)
    except OSError:
        is_file = True
    (posix.close if is_file else _close_with_gevent)(fd)


os.close = _close
