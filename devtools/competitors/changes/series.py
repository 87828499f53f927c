"""Series of versions. Each changes a directory in place, and yields the title of every state."""

import contextlib
import itertools
import os
import random
import shutil
import sqlite3
import sysconfig
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.dedup import series as releases
from p2pfs.client import user_cache

FILE_BYTES, FOLDERS, FILES_PER_FOLDER, SMALL_BYTES = 200_000_000, 100, 200, 7000
PAGE = 4096
FIRST = "first"

Series = Callable[[Path], Iterator[str]]


def large_file(folder: Path) -> Iterator[str]:
    """One incompressible file."""
    rng, path = random.Random(1), folder / "file"
    data = bytearray(rng.randbytes(FILE_BYTES))
    path.write_bytes(data)
    yield FIRST
    yield "unchanged"
    data[50_000_000:60_000_000] = rng.randbytes(10_000_000)
    path.write_bytes(data)
    yield "10 MB changed in one place"
    data[:0] = rng.randbytes(24)
    data[90_000_000:92_000_000] = rng.randbytes(2_000_000)
    path.write_bytes(data)
    yield "shifted, and 2 MB changed"
    for page in rng.sample(range(FILE_BYTES // PAGE), 200):
        data[page * PAGE : (page + 1) * PAGE] = rng.randbytes(PAGE)
    path.write_bytes(data)
    yield "200 pages of 4 KiB changed"
    path.rename(folder / "renamed")
    yield "renamed"


def small_files(folder: Path) -> Iterator[str]:
    """A tree of incompressible files, which are a minute old."""
    rng, top = random.Random(2), folder / "tree"
    for number in range(FOLDERS):
        (top / f"{number:03}").mkdir(parents=True)
        for file in range(FILES_PER_FOLDER):
            (top / f"{number:03}" / f"file-{file:03}.bin").write_bytes(rng.randbytes(SMALL_BYTES))
    time.sleep(user_cache.MIN_AGE_NS / 1e9)  # `store` reads younger files each time
    yield FIRST
    yield "unchanged"
    for path in rng.sample(sorted(top.glob("*/*")), 3):
        path.write_bytes(rng.randbytes(SMALL_BYTES))
    yield "three files changed"
    top.rename(folder / "renamed")
    yield "renamed"


def database(folder: Path) -> Iterator[str]:
    """An SQLite database with the lines of Python's standard library, and an index."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[!s]*/*.py"))
    lines = ((it.name, line) for it in files for line in it.read_text(errors="replace").splitlines())
    with contextlib.closing(sqlite3.connect(folder / "lines.sqlite", isolation_level=None)) as db:
        db.executescript("CREATE TABLE lines (file, text); CREATE INDEX by_text ON lines (text); BEGIN")
        db.executemany("INSERT INTO lines VALUES (?, ?)", itertools.islice(lines, 500_000))
        db.execute("COMMIT")
        yield FIRST
        db.execute("UPDATE lines SET text = text || ' # reviewed' WHERE rowid % 1000 = 0")
        db.execute("INSERT INTO lines SELECT file || '.new', upper(text) FROM lines LIMIT 1000")
        yield "one row in 1,000 changed, 1,000 added"


def tar_file(folder: Path) -> Iterator[str]:
    """Two releases of Django, as uncompressed tar files."""
    return _replaced(folder, releases.django(folder.parent, random.Random()))


def source_tree(folder: Path) -> Iterator[str]:
    """The same releases, unpacked."""
    return _replaced(folder, releases.sources(folder.parent, random.Random()))


def given(old: Path, new: Path) -> Series:
    """Return the series of two files or directories."""
    return lambda folder: _replaced(folder, iter([old, new]))


def _replaced(folder: Path, versions: Iterator[Path]) -> Iterator[str]:
    for title, version in zip((FIRST, "the next version"), versions, strict=False):
        if version.is_dir():
            shutil.rmtree(folder / "version", ignore_errors=True)
            shutil.copytree(version, folder / "version", symlinks=True, copy_function=shutil.copy2)
        else:
            shutil.copyfile(version, folder / "version")
        os.sync()
        yield title


ALL: dict[str, Series] = {
    "file": large_file, "tree": small_files, "sqlite": database, "tar": tar_file, "sources": source_tree,
}
