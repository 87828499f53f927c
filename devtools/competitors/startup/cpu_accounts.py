"""Counts the CPU time of a process by greenlet and by thread job, and writes it to a file on SIGRTMIN."""

import collections
import json
import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

import greenlet

POOLS = ("p2pfs.green", "NativePool", "run"), ("p2pfs.disks.set.disk_queue", "DiskQueue", "submit")
_INSTANCE = re.compile(r"[-/:. ](node-|[0-9]|[a-z0-9]{30}).*")
_HANDLER = re.compile(r"/handlers/(?!verb_table)|/p2pfs/(pins|admin)/|/block_server|/gateway/http/streaming")


class Accounts:
    """Seconds and calls by name. A greenlet is named after its handler if it is in one, and a job after its call."""

    def __init__(self, folder: str) -> None:
        self._path = f"{folder}/{os.getpid()}"
        self._accounts: dict[str, list[float]] = collections.defaultdict(lambda: [0.0, 0])
        self._switched_at = 0.0
        self._unwrapped = list(POOLS)

    def install(self) -> None:
        """Begin to count."""
        greenlet.settrace(self._on_switch)
        signal.signal(signal.SIGRTMIN, self._write)

    def _add(self, name: str, seconds: float) -> None:
        account = self._accounts[name]
        account[0] += seconds
        account[1] += 1

    def _on_switch(self, event: str, greenlets: tuple[Any, Any]) -> None:
        seconds = time.thread_time() - self._switched_at
        self._add(f"greenlet {_greenlet_name(greenlets[0])}", seconds)
        for pool in [it for it in self._unwrapped if hasattr(sys.modules.get(it[0]), it[1])]:
            self._unwrapped.remove(pool)
            self._wrap(getattr(sys.modules[pool[0]], pool[1]), pool[2])
        self._switched_at = time.thread_time()

    def _wrap(self, pool: type, method: str) -> None:
        def submit(instance: object, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            def timed(*args: Any, **kwargs: Any) -> Any:
                start = time.thread_time()
                try:
                    return call(*args, **kwargs)
                finally:
                    self._add(f"job {_call_name(call)}", time.thread_time() - start)

            return original(instance, timed, *args, **kwargs)

        original = getattr(pool, method)
        setattr(pool, method, submit)

    def _write(self, *_: object) -> None:
        role = "gateway" if sys.argv[0] == "-c" else "node"
        accounts = {f"{role}: {name}": it for name, it in list(self._accounts.items())}
        accounts[f"{role}: all"] = [time.process_time(), 0]
        with open(f"{self._path}.new", "w") as file:
            json.dump(accounts, file)
        os.rename(file.name, self._path)


def _greenlet_name(ended: Any) -> str:
    frames = [it.f_code for it, _ in traceback.walk_stack(ended.gr_frame)] if ended.gr_frame else []
    if handlers := [it for it in frames if _HANDLER.search(it.co_filename)]:
        return f"{os.path.basename(handlers[-1].co_filename)[:-3]}.{handlers[-1].co_name}"
    return "hub" if type(ended).__name__ == "Hub" else _INSTANCE.sub("", getattr(ended, "name", ""))


def _call_name(call: Callable[..., Any]) -> str:
    call = getattr(call, "func", call)
    return str(getattr(call, "__qualname__", type(call).__name__)).replace(".<locals>", "")
