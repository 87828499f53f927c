"""The spool keeps the order of every backlog, stays within its limits, and shows no plaintext to the disk."""

import errno
import os
import random
from contextlib import closing, suppress
from pathlib import Path

import pytest

from p2pfs import errors, green
from p2pfs.net.pacing import spool as spool_module
from p2pfs.net.pacing.spool import RECORD_BYTES, Backlog, Spool, SpoolLimits

KIB = 1024


@pytest.fixture
def spool(tmp_path):
    with closing(green.NativePool("test", 2)) as threads:
        spool = Spool(SpoolLimits(100 * KIB, str(tmp_path), 2**30), threads.run)
        yield spool
        assert (spool.memory_bytes, spool.disk_bytes, open_files(tmp_path)) == (0, 0, [])


def open_files(folder):
    files = []
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            files += [path] * os.readlink(path).startswith(str(folder))
    return files


@pytest.mark.parametrize("disk", [0, 600 * KIB, 2**30])
def test_concurrent_backlogs_are_queues_or_say_that_they_are_lost(spool, disk):
    spool.limits, lost, on_disk = spool.limits._replace(disk=disk), [], []

    def use(seed):
        chance, model = random.Random(seed), b""
        with closing(Backlog(spool, is_cache=bool(seed % 2))) as backlog:
            try:
                for _ in range(100):
                    size = chance.randrange(chance.choice([10, 5000, 3 * RECORD_BYTES]))
                    if (step := chance.random()) < 0.4:
                        backlog.append(data := chance.randbytes(size))
                        model += data
                    elif step < 0.8:
                        assert backlog.take(size) == model[:size]
                        model = model[size:]
                    elif model:
                        piece = backlog.peek()
                        assert piece and model.startswith(piece)
                        backlog.consume(min(size, len(piece)))
                        model = model[min(size, len(piece)) :]
                    assert len(backlog) == len(model)
                    on_disk.append(spool.disk_bytes)
                    green.sleep(0)
            except errors.Busy:
                lost.append(seed)

    green.run_all("users", [lambda seed=seed: use(seed) for seed in range(8)])
    assert bool(lost) == (disk < 2**30)
    assert bool(max(on_disk)) == bool(disk) and max(on_disk) <= disk


def test_the_oldest_moves_to_a_nameless_encrypted_file(spool, tmp_path):
    with closing(Backlog(spool)) as old, closing(Backlog(spool)) as new:
        old.append(b"secret" * 10 * KIB)
        new.append(bytes(50 * KIB))
        assert (spool.memory_bytes, spool.disk_bytes) == (50 * KIB, 60 * KIB)
        (file,) = open_files(tmp_path)
        assert not list(tmp_path.iterdir())
        assert len(stored := file.read_bytes()) > 60 * KIB and b"secret" not in stored
        assert old.take(2**20) == b"secret" * 10 * KIB


def test_damage_on_disk_is_never_delivered(spool, tmp_path):
    with closing(Backlog(spool)) as backlog:
        backlog.append(bytes(200 * KIB))
        with open_files(tmp_path)[0].open("r+b") as file:
            file.seek(100 * KIB)
            file.write(b"damage")
        for _ in range(2):
            with pytest.raises(errors.Busy, match="cannot be read"):
                backlog.take(200 * KIB)


@pytest.mark.parametrize("fault", ["limit", "reserve", "error"])
def test_without_disk_space_caches_are_lost_first(spool, monkeypatch, fault):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    with closing(Backlog(spool)) as upload, closing(Backlog(spool, True)) as cache, closing(Backlog(spool)) as new:
        upload.append(b"a" * 101 * KIB)
        limits = {"limit": {"disk": 0}, "reserve": {"reserve_free": 2**60}}
        spool.limits = spool.limits._replace(**limits.get(fault, {}))
        if fault == "error":
            monkeypatch.setattr(spool_module.os, "pwrite", fail)
        upload.append(b"b" * 40 * KIB)
        cache.append(bytes(40 * KIB))
        new.append(bytes(40 * KIB))
        with pytest.raises(errors.Busy):
            len(cache)
        assert upload.take(121 * KIB) == b"a" * 101 * KIB + b"b" * 20 * KIB
        new.append(bytes(200 * KIB))
        with pytest.raises(errors.Busy):
            len(new)
