"""Every interface but S3, on one machine with four simulated hard disks at 2+2. Needs root."""

import contextlib
import functools
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import random_file, small_tree
from devtools.bench.mount import mounted
from devtools.bench.table import BenchRow
from devtools.harness.cluster import CLI, free_port, wait_until
from devtools.harness.mirror import Site
from devtools.harness.slow_disk import BYTES_PER_S, SEEK_S, SlowDisk

IDLE_S = 1.5


class _Machine:
    """Times jobs with cold caches."""

    def __init__(self, bench: Bench, disks: list[SlowDisk]) -> None:
        self._bench, self._disks = bench, disks

    def time(self, what: str, size: int, job: Callable[[], object]) -> None:
        """Add a row. Its note has the rate that the disks would allow if nothing else took time."""
        self._set_speed(0, 1e12)
        wait_until(self._is_idle, 300, "the disks are idle")
        for path in (path for it in self._disks for path in it.path.glob("packs/*.pack")):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._set_speed(SEEK_S, BYTES_PER_S)
        before, begin = [it.counts() for it in self._disks], time.monotonic()
        job()
        rate = size / 1e6 / (time.monotonic() - begin)
        busy_s = statistics.mean(it.counts().since(old).busy_s for it, old in zip(self._disks, before, strict=True))
        self._bench.add(BenchRow(what, "MB/s", [rate], note=f"the disks allow {size / 1e6 / busy_s:.3g}"))

    def _set_speed(self, seek_s: float, bytes_per_s: float) -> None:
        for disk in self._disks:
            disk.set_speed(seek_s, bytes_per_s)

    def _is_idle(self) -> bool:
        os.sync()
        counts = [it.counts() for it in self._disks]
        time.sleep(IDLE_S)
        return counts == [it.counts() for it in self._disks]


def hdd_interfaces(bench: Bench) -> None:
    """Write and read a film, photos and notes with the command, the HTTP API, the mount and a mirror."""
    with bench.run_dir() as folder, contextlib.ExitStack() as stack:
        disks = [stack.enter_context(SlowDisk(folder / f"disk{it}", 2**40, 0, 1e12)) for it in range(4)]
        site = stack.enter_context(Site(
            folder / "site", cluster__parity="2+2", cluster__replicas="3", cluster__write_quorum="2",
            storage__disks=",".join(str(it.path) for it in disks), gateway__listen=f"127.0.0.1:{free_port()}",
        ))
        other = stack.enter_context(Site(folder / "other"))
        loads = {"film": (1, bench.size // 4), "photos": (bench.scaled(80, 2), 3_000_000)}
        for load, (count, size) in (loads | {"notes": (bench.scaled(4000, 40), 20_000)}).items():
            _time_load(_Machine(bench, disks), site, other, folder / load, count, size)


def _time_load(machine: _Machine, site: Site, other: Site, folder: Path, count: int, size: int) -> None:
    def new(name: str) -> str:
        """Each job gets content of its own, since a second read would fill the cache."""
        if count > 1:
            small_tree(folder / name, count, size)
        else:
            (folder / name).mkdir()
            random_file(folder / name / "film", size)
        return f"{load}-{name}"

    def store(name: str, to: Site = site) -> Callable[[], object]:
        return functools.partial(cli, to.cluster, 0, "store", f"--name={new(name)}", str(folder / name))

    def timed(what: str, job: Callable[[], object]) -> None:
        machine.time(f"{load}: {what}", count * size, job)

    load = folder.name
    folder.mkdir()
    timed("store", store("a"))
    timed("get", lambda: cli(site.cluster, 0, "get", f"{load}-a", "-o", str(folder / "back")))

    (folder / "auth").write_text(f"Authorization: Bearer {site.node.cli('token', '--role=store').stdout}")
    name, url = new("b"), f"http://{site.node.options['gateway.listen']}/api/v1"
    subprocess.run(["tar", "-C", folder / "b", "-cf", folder / "tar", "."], check=True)
    curl = functools.partial(_run, "curl", "-fsS", "-o/dev/null", f"-H@{folder}/auth")
    timed("HTTP API, a tar up", lambda: curl("-T", str(folder / "tar"), f"{url}/content?path={name}/"))
    timed("HTTP API, a tar down", lambda: curl(f"{url}/archive?path={name}/"))

    store("c")()
    (at := folder / "mount").mkdir()
    command = [sys.executable, str(CLI), f"--node={site.node.control}", "mount", f"{load}-c"]
    with mounted(command, at):
        timed("tar of a mount", lambda: _run("tar", "-cf", "/dev/zero", "-C", str(at), "."))

    for (source, copy), name in zip(itertools.permutations((site, other)), "de", strict=True):
        store(name, source)()
        add = functools.partial(_mirror, source, copy, source.grant(), f"{load}-{name}")
        timed("a mirror from it" if source is site else "a mirror to it", add)


def _mirror(source: Site, copy: Site, credentials: Path, name: str) -> None:
    copy.client.add_mirror(name, source.address, credentials=credentials, only=[name], interval_s=3600)
    if error := copy.client.sync_mirror(name, wait=True).mirror.error:
        raise RuntimeError(error)


def _run(*command: str) -> None:
    subprocess.run(command, check=True)
