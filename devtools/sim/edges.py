"""Replaces the edges of p2pfs: time, randomness, threads, sockets and disks. This cannot be undone, so fork first."""

import concurrent.futures.thread
import contextlib
import datetime
import functools
import gc
import importlib
import itertools
import math
import operator
import os
import pkgutil
import queue
import random
import select
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import gevent
import gevent.hub
import xxhash
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import p2pfs
from devtools.sim import network, threads
from devtools.sim.delays import DELAYS
from devtools.sim.drives import DRIVES
from devtools.sim.loop import LOOP, Process
from p2pfs import daemon, green
from p2pfs.admin import diagnostics, foreign_disks
from p2pfs.base import linux, logs, syncfs
from p2pfs.buckets.fair_commits import Turns
from p2pfs.cli.invocation import Invocation
from p2pfs.cluster import cluster_clock
from p2pfs.config import machine
from p2pfs.disk_health.reports import HardwareWatch
from p2pfs.disks import age_clock, datadir
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.packs import page_ranges
from p2pfs.disks.set.disk_identity import Directory
from p2pfs.formats.ipld.multihash import Buffer, Multihash, multihash
from p2pfs.gateway.buckets import backend
from p2pfs.gateway.common import block_loader, sibling_processes
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.http import streaming
from p2pfs.gateway.http import threads_and_buffers as gateway_threads
from p2pfs.net import bulk_tls, certificates, listen, socket_sink, timeouts, tls

EPOCH_S = 1_704_067_200
"""The start of 2024, which is the wall clock at the monotonic time 0."""
PACKAGES = "node", "disks", "client", "local", "formats.crypt", "gateway.s3", "cli", "setup"

MODULE_STATE: list[tuple[dict[str, Any], str, Callable[[], object]]] = [
    (vars(age_clock), "_BOOT_NS", lambda: time.time_ns() - age_clock.since_boot_ns()),
    (vars(age_clock), "_floors", lambda: ((math.inf, time.time_ns() - age_clock.since_boot_ns()),)),
    (vars(age_clock), "_earliest_boot_ns", int),
    (vars(age_clock), "_latest_boot_ns", lambda: None),
    (vars(green), "_workers", set),
    (vars(datadir), "_upgrade_lock", threads.Lock),
    (vars(foreign_disks), "_running", green.Semaphore),
    (vars(diagnostics), "_disk_probes", lambda: green.Group("facts-disk")),
    (vars(backend), "_TURNS", lambda: Turns(time.monotonic, green.sleep, green.Event, random.random)),
    (vars(sibling_processes.SIBLINGS), "_stamp", lambda: bytearray(sibling_processes.STAMP_BYTES)),
    (vars(block_loader), "_cache", lambda: TtlCache(block_loader.CACHE_BYTES)),
    (vars(streaming), "_generating", lambda: green.Semaphore(streaming.MAX_GENERATING)),
    (vars(gateway_threads), "_pool", lambda: functools.cache(lambda name: threads.NativePool(name, 4))),
]
"""The variables of which each process has its own, and their first values."""
_SCOPES, _NAMES, _FIRST_VALUES = zip(*MODULE_STATE, strict=True)


@functools.cache
def import_product() -> None:
    """Import what the product would import late, which has to happen before `install`, and better before a fork."""
    for name in PACKAGES:
        package = importlib.import_module(f"p2pfs.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    _hash_in_order()


def install(seed: int) -> None:
    """Turn this process into a simulation. The caller becomes its first greenlet."""
    gevent.config.track_greenlet_tree = False
    gevent.hub.set_hub(gevent.hub.Hub(loop=LOOP))
    DELAYS.seed(seed)
    _replace_time()
    _replace_randomness(seed)
    _replace_threads()
    _replace_network()
    _replace_disks()
    _replace_process()
    _remember_hashes()
    LOOP.on_switch = _switch_state
    _switch_state(Process("before", LOOP.kernel.host), LOOP.kernel)


@functools.cache
def _modules() -> list[ModuleType]:
    return [it for name, it in sys.modules.items() if name.partition(".")[0] == p2pfs.__name__]


def replace_everywhere(old: Any, new: object) -> None:
    """Replace a function or class in every module of p2pfs that has it under its own name."""
    for module in _modules():
        if vars(module).get(old.__name__) is old:
            setattr(module, old.__name__, new)


def _replace_default(old: object, new: object) -> None:
    """Replace what constructors have taken as a default, of an argument or of a dataclass's field."""
    for init in (it for kind in _classes() if isinstance(it := vars(kind).get("__init__"), FunctionType)):
        init.__defaults__ = init.__defaults__ and tuple(new if it is old else it for it in init.__defaults__)
        for cell in init.__closure__ or ():
            if cell.cell_contents is old:
                cell.cell_contents = new


def _switch_state(old: Process, new: Process) -> None:
    old.module_state = list(map(operator.getitem, _SCOPES, _NAMES))
    if new.module_state is None:
        LOOP.process = new  # for its clock
        new.module_state = [first() for first in _FIRST_VALUES]
    any(map(operator.setitem, _SCOPES, _NAMES, new.module_state))  # a loop would take 3 % of a run


def _replace_time() -> None:
    reads = itertools.count()  # as on a real clock, no two readings in nanoseconds are equal

    def wall_s() -> float:
        return EPOCH_S + LOOP.time + LOOP.process.host.skew_s

    class Datetime(datetime.datetime):
        @classmethod
        def now(cls, tz: datetime.tzinfo | None = None) -> Any:
            return real.fromtimestamp(wall_s(), tz)

    real, gmtime = datetime.datetime, time.gmtime
    _replace_default(time.monotonic, LOOP.now)
    _replace_default(time.time, wall_s)
    time.monotonic, time.time, time.sleep = LOOP.now, wall_s, gevent.sleep
    time.time_ns = lambda: EPOCH_S * 10**9 + int((LOOP.time + LOOP.process.host.skew_s) * 1e9) + next(reads)
    time.clock_gettime = lambda clock: LOOP.time
    time.clock_gettime_ns = lambda clock: int(LOOP.time * 1e9) + next(reads)
    time.gmtime = lambda at=None: gmtime(wall_s() if at is None else at)
    threading._time = LOOP.now
    cluster_clock.MAX_TICK_S = math.inf  # a jump of the loop stands for time in which the nodes ran
    DRIVES.now_ns = time.time_ns
    replace_everywhere(real, Datetime)
    replace_everywhere(datetime, SimpleNamespace(**vars(datetime) | {"datetime": Datetime}))


def _replace_randomness(seed: int) -> None:
    source, set_seed = random.Random(f"{seed} kernel"), random.Random.seed
    os.urandom = random._urandom = source.randbytes
    random.Random.seed = lambda self, a=None: set_seed(self, source.getrandbits(64) if a is None else a)
    random.seed(f"{seed} module")
    certificates.Ed25519PrivateKey.generate = lambda: Ed25519PrivateKey.from_private_bytes(os.urandom(32))


def _hash_in_order() -> None:
    """An object's hash is its address, which would decide the order of a set. Number the objects instead."""
    serials = itertools.count()

    def serial(self: object) -> int:
        try:
            return self._sim_serial
        except AttributeError:
            return vars(self).setdefault("_sim_serial", next(serials))

    for kind in _classes():
        if kind.__hash__ is object.__hash__ and kind.__dictoffset__:
            kind.__hash__ = serial


def _classes() -> Iterator[type]:
    for module in _modules():
        yield from (it for it in vars(module).values() if isinstance(it, type) and it.__module__ == module.__name__)


def _replace_threads() -> None:
    _replace_default(threading.Lock, threads.Lock)
    threading.Thread, threading.RLock = threads.Thread, threads.RLock
    threading.Lock = threading._allocate_lock = threads.Lock
    queue.SimpleQueue = queue._PySimpleQueue  # for the thread pools of clients: the one in C would block this process
    concurrent.futures.thread._global_shutdown_lock = threads.Lock()
    gevent.Greenlet, gevent.spawn = threads.Greenlet, threads.Greenlet.spawn
    green.NativePool = threads.NativePool
    green.check_patched = lambda: None


def _replace_network() -> None:
    def listen_unix(path: str, mode: int) -> network.Socket:
        if os.path.exists(path):
            os.unlink(path)
        listener = network.Socket(socket.AF_UNIX)
        listener.bind(path)
        listener.listen()
        return listener

    idle = bulk_tls.Transport(lambda view, seconds: 0, lambda pieces, seconds: 0)  # the greenlet then moves it all
    socket.socket, ssl.SSLSocket, select.poll = network.Socket, network.TlsSocket, network.Poll
    listen.listen_unix = listen_unix
    tls._context = lambda kind, protocol, ca, cert, key: network.TlsContext(cert)
    green.await_readable, socket_sink._write = network.await_readable, network.write
    replace_everywhere(timeouts.queued_bytes, network.queued_bytes)
    replace_everywhere(bulk_tls.fastest_transport, lambda sock: idle)
    replace_everywhere(bulk_tls.python_transport, lambda sock: idle)


def _replace_disks() -> None:
    os.stat, os.listdir, os.rename, os.unlink = DRIVES.stat, DRIVES.listdir, DRIVES.rename, DRIVES.unlink
    os.pwrite, os.pwritev, os.truncate = DRIVES.pwrite, DRIVES.pwritev, DRIVES.truncate  # type: ignore[assignment]
    linux.punch_hole, linux.preallocate = DRIVES.punch_hole, lambda fd, offset, length: None
    page_ranges._bypass_cache = lambda fd: None
    os.statvfs = os.fstatvfs = DRIVES.statvfs
    os.fsync = os.fdatasync = DRIVES.sync
    replace_everywhere(syncfs.sync_file_system_of, DRIVES.sync)
    Directory.device = lambda self: DRIVES.device(self._fd)
    HardwareWatch._refresh = lambda self: None  # the drives of the real machine must not show
    # Whatever holds the directories, the node sees XFS.
    replace_everywhere(syncfs.full_sync_type, lambda path: "xfs")
    syncfs.is_supported = lambda path: True
    direct_io._is_eligible = lambda view: False
    direct_io.new_buffer = _small_pages(direct_io.new_buffer)


def _small_pages(new_buffer: Callable[[bool], memoryview]) -> Callable[..., memoryview]:
    return lambda is_huge=False: new_buffer(False)


def _remember_hashes() -> None:
    """Every node verifies the same blocks again and again. A damaged one has another key, and so is hashed anew."""
    known: dict[tuple[int, int], Multihash] = {}

    def remembered(code: int, data: Buffer) -> Multihash:
        key = code, xxhash.xxh3_128_intdigest(data)
        return known.get(key) or known.setdefault(key, multihash(code, data))

    replace_everywhere(multihash, remembered)


def _replace_process() -> None:
    """The collector would run finalizers at moments that depend on what ran before the fork."""
    gc.disable()
    gc.freeze()
    daemon.gc = SimpleNamespace(freeze=bool, enable=bool)
    daemon.faulthandler = SimpleNamespace(enable=bool)
    machine.memory_bytes = lambda: 1 << 34
    logs.set_up = lambda level, format: None
    Invocation.alarm = lambda self: contextlib.nullcontext()  # it goes by the real clock
