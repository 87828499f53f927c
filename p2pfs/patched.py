"""Monkey-patches the standard library for gevent. A process that uses greenlets must import this first.

Threads stay native, because they do disk I/O and hashing.
"""

from __future__ import annotations

from gevent import config, events, monkey

# gevent would scan all installed packages for plugins a dozen times, which takes longer than starting the node.
events.notify_and_call_entry_points = events.notify  # type: ignore[attr-defined]
config.track_greenlet_tree = False  # recording where a greenlet was spawned costs more than spawning it
monkey.patch_all(thread=False)
