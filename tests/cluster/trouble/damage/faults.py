"""Ways to damage one file. Each targets live content, because damaging free space would prove nothing."""

import contextlib
import random
import sqlite3
from collections.abc import Iterator
from pathlib import Path

KINDS = ("missing", "empty", "truncated", "zeroed", "flipped", "older")
PAGE = 4096
MARK = b"stored-"
"""Part of the name of every pin and object, so that their records can be found in a database file."""
_INTERIOR = (2, 5)
"""Types of b-tree pages; the layouts are those of sqlite.org/fileformat.html."""
_WAL_HEADER, _FRAME_HEADER = 32, 24


def damage(path: Path, kind: str, older: bytes | None, rng: random.Random) -> str:
    """Damage the file in place, as a disk would. Returns a description, or "" if the file would not change."""
    data = path.read_bytes()
    if kind == "missing":
        path.unlink()
        return f"{path} removed"
    offset = rng.choice(rng.choice(_live_ranges(path, data))) if data else 0
    page = offset - offset % PAGE
    if kind == "older":
        damaged = data if older is None else older
    elif kind == "zeroed":
        damaged = data[:page] + bytes(len(data[page : page + PAGE])) + data[page + PAGE :]
    elif kind == "flipped":
        damaged = (
            data[:offset]
            + bytes(byte ^ 1 << rng.randrange(8) for byte in data[offset : offset + 1])
            + data[offset + 1 :]
        )
    else:
        damaged = data[: offset if kind == "truncated" else 0]
    if damaged == data:
        return ""
    mode = path.stat().st_mode
    path.chmod(0o600)
    path.write_bytes(damaged)
    path.chmod(mode)
    return f"{path} {kind}" + ("" if kind in ("older", "empty") else f" at byte {offset}")


def _live_ranges(path: Path, data: bytes) -> list[range]:
    if path.name.endswith(".sqlite"):
        wal = path.with_name(path.name + "-wal")
        superseded = _frames(wal.read_bytes()) if wal.exists() else {}
        pages = list(_btree_pages(path, data))
        starts = [(number - 1) * PAGE for number in [it for it in pages if it not in superseded] or pages]
    elif path.name.endswith("-wal"):
        starts = list(_frames(data).values())
    else:
        starts = []
    cells = [cell for start in starts for cell in _cells(data, start)]
    return [cell for cell in cells if MARK in data[cell.start : cell.stop]] or cells or [range(len(data))]


def _number(data: bytes, offset: int, length: int) -> int:
    return int.from_bytes(data[offset : offset + length])


def _frames(wal: bytes) -> dict[int, int]:
    """Return the offset of each page's newest content. Frames with another salt are left from before a checkpoint."""
    return {
        _number(wal, offset, 4): offset + _FRAME_HEADER
        for offset in range(_WAL_HEADER, len(wal) - PAGE, _FRAME_HEADER + PAGE)
        if wal[offset + 8 : offset + 16] == wal[16:24]
    }


def _btree_pages(path: Path, data: bytes) -> Iterator[int]:
    """Yield the page numbers of all tables and indexes, ignoring the write-ahead log."""
    with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as db:
        pages = [root for root, in db.execute("SELECT rootpage FROM sqlite_master WHERE rootpage")]
    while pages:
        yield (number := pages.pop())
        start = (number - 1) * PAGE
        if data[start] in _INTERIOR:
            pages += [_number(data, start + 8, 4), *(_number(data, cell.start, 4) for cell in _cells(data, start))]


def _cells(data: bytes, start: int) -> list[range]:
    """Return the byte ranges of the cells of the b-tree page at `start`; none for other kinds of page."""
    if data[start] not in (*_INTERIOR, 10, 13):
        return []
    pointers = start + (12 if data[start] in _INTERIOR else 8)
    cell_starts = sorted(_number(data, pointers + 2 * cell, 2) for cell in range(_number(data, start + 3, 2)))
    ends, free = [*cell_starts, PAGE], _number(data, start + 1, 2)
    while free > max(ends[len(cell_starts) + 1 :], default=0):
        ends.append(free)
        free = _number(data, start + free, 2)
    return [
        range(start + begin, start + min(end for end in ends if end > begin)) for begin in cell_starts if begin < PAGE
    ]
