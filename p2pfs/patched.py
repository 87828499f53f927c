"""Import this before all else in a process of greenlets: from then on the standard library waits by gevent.

Threads stay native: they are for disks and hashes.
"""

from __future__ import annotations

from gevent import config, events, monkey

# gevent would look for plugins in all installed packages, a dozen times, which takes longer than a node's own start.
events.notify_and_call_entry_points = events.notify  # type: ignore[attr-defined]
config.track_greenlet_tree = False  # to note where each greenlet was begun takes longer than to begin it
monkey.patch_all(thread=False)
