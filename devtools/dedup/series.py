"""Produces series of versions: releases from package registries, a disk image and a database dump.

Generated series depend only on a seed. Downloaded series are fixed releases, which registries do not change.
"""

import gzip
import mmap
import os
import random
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

MIB = 1024 * 1024
PAGE = 4096
VERSIONS = 6
"""The number of versions in a generated series."""
DOWNLOAD_S = 300.0

DJANGO = tuple(f"5.2.{patch}" for patch in range(10, 18))
TYPESCRIPT = ("5.2.2", "5.3.2", "5.3.3", "5.4.2", "5.4.3", "5.4.4", "5.4.5", "5.5.2", "5.5.3", "5.5.4")


class Unavailable(Exception):
    """A series or tool is not available on this machine. The message says how to fix that."""


class Dataset(NamedTuple):
    """A recipe for a series of versions."""

    name: str
    what: str
    make: Callable[[Path, random.Random], Iterator[Path]]
    """Lazily yields the versions in a directory, oldest first. A generated version replaces the previous one."""
    is_download: bool = False
    """Whether its files are worth keeping for later runs."""


# --- releases ----------------------------------------------------------------------------------------

def django(folder: Path, _: random.Random) -> Iterator[Path]:
    """Yield source releases from PyPI. Every tar header contains the release name and a new time."""
    for release in DJANGO:
        pip = (sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check",
               "--no-deps", "--no-binary=:all:", "--dest", str(folder), f"django=={release}")
        yield _tar(folder, "django", release, pip)


def sources(folder: Path, rng: random.Random) -> Iterator[Path]:
    """Yield the same releases as unpacked directories."""
    target = folder / "sources"
    for path in django(folder, rng):
        with tarfile.open(path) as tar:
            tar.extractall(target, filter="data")
        yield target / path.stem
        shutil.rmtree(target)


def typescript(folder: Path, _: random.Random) -> Iterator[Path]:
    """Yield releases from npm, whose tars all have the same times and paths."""
    for release in TYPESCRIPT:
        npm = ("npm", "pack", "--silent", f"--pack-destination={folder}", f"typescript@{release}")
        yield _tar(folder, "typescript", release, npm)


def _tar(folder: Path, name: str, release: str, download: tuple[str, ...]) -> Path:
    """Return the release as an uncompressed tar. Raises Unavailable."""
    target = folder / f"{name}-{release}.tar"
    if not target.exists():
        if shutil.which(download[0]) is None:
            raise Unavailable(f"no {download[0]} here: apt-get install {download[0]}")
        done = subprocess.run(download, capture_output=True, text=True, check=False, timeout=DOWNLOAD_S)
        packed = next(folder.glob(f"{name}-{release}.t*gz"), None)
        if packed is None:
            raise Unavailable(f"{' '.join(download)} brought nothing: {done.stderr.strip()[-200:]}")
        part = target.with_suffix(".part")
        with gzip.open(packed) as source, part.open("wb") as file:
            shutil.copyfileobj(source, file, MIB)
        part.rename(target)
        packed.unlink()
    return target


# --- a machine's disk --------------------------------------------------------------------------------

def machine(folder: Path, rng: random.Random, size: int = 1024 * MIB) -> Iterator[Path]:
    """Yield a disk image whose pages are overwritten as by a file system: a few at random, most in runs."""
    path = folder / "machine-0.img"
    with path.open("wb") as file:
        for _ in range(size // MIB):
            file.write(_disk_piece(rng))
    yield path
    for number in range(1, VERSIONS):
        path = path.rename(folder / f"machine-{number}.img")
        with path.open("r+b") as file:
            for _ in range(32):
                _write_pages(file.fileno(), rng.randrange(size // PAGE), 1, rng)
            for _ in range(12):
                begin = rng.randrange(size // PAGE - 1024)
                for _ in range(64):
                    _write_pages(file.fileno(), begin + rng.randrange(1016), rng.randint(1, 8), rng)
        yield path


def _disk_piece(rng: random.Random) -> bytes:
    """Return one MiB of typical disk content: incompressible data, text or zeros."""
    kind = rng.random()
    if kind < 0.15:
        return bytes(MIB)
    if kind < 0.6:
        return rng.randbytes(MIB)
    return b"".join(_row(number, rng) for number in range(MIB // 100))[:MIB].ljust(MIB, b"\0")


def _write_pages(fd: int, page: int, count: int, rng: random.Random) -> None:
    os.pwrite(fd, rng.randbytes(count * PAGE), page * PAGE)


# --- a database dump ---------------------------------------------------------------------------------

def dump(folder: Path, rng: random.Random, rows: int = 1_500_000) -> Iterator[Path]:
    """Yield SQL dumps of a table. Each version inserts, updates and appends some rows."""
    path = folder / "dump-0.sql"
    with path.open("wb") as file:
        file.write(b"CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, state TEXT, note TEXT);\n")
        for number in range(rows):
            file.write(_row(number, rng))
    yield path
    for number in range(1, VERSIONS):
        before, path = path, folder / f"dump-{number}.sql"
        _edit_rows(before, path, number, rng)
        before.unlink()
        yield path


def _row(number: int, rng: random.Random) -> bytes:
    words = " ".join(rng.choices(WORDS, k=8))
    return b"INSERT INTO orders VALUES (%d,'%08x','%s','%s');\n" % (
        number, rng.getrandbits(32), rng.choice(STATES).encode(), words.encode())


def _edit_rows(before: Path, after: Path, version: int, rng: random.Random) -> None:
    """Replace or insert rows at 60 positions, and append 5000."""
    with before.open("rb") as source, mmap.mmap(source.fileno(), 0, access=mmap.ACCESS_READ) as old, \
            after.open("wb") as file:
        done = 0
        for offset in sorted(rng.randrange(len(old)) for _ in range(60)):
            begin = old.find(b"\n", offset) + 1
            if begin < done or begin == 0:
                continue
            file.write(old[done:begin])
            is_update = rng.random() < 0.5
            done = max(begin, old.find(b"\n", begin) + 1) if is_update else begin
            for number in range(1 if is_update else rng.randint(1, 100)):
                file.write(_row(version * 10**7 + number, rng))
        file.write(old[done:])
        for number in range(5000):
            file.write(_row(version * 10**8 + number, rng))


WORDS = [f"{first}{second}" for first in ("pa", "to", "mi", "re", "su", "ka", "lo", "ven") for second in
         ("rin", "dor", "sha", "ment", "lic", "port", "ness", "tar", "gen", "vity", "so", "li")]
STATES = ("new", "paid", "packed", "sent", "returned")


ALL = {
    made.name: made for made in (
        Dataset("django", "source releases from PyPI, as tars", django, True),
        Dataset("sources", "the same, unpacked", sources, True),
        Dataset("typescript", "releases from npm, as tars", typescript, True),
        Dataset("machine", "an image of a machine's disk, 4 KiB pages written", machine),
        Dataset("dump", "a database dump, rows inserted and updated", dump),
    )
}
