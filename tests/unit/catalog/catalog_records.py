"""Reads and writes the records of a catalog."""

from pathlib import Path

from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.catalog_dump import read_snapshot
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


def cid(number: int) -> CID:
    return CID(RAW if number % 2 else DAG_PB, multihash(SHA2_256, b"%d" % number))


def pin(number: int, name: str = "", stamp: int = 1, **fields: object) -> Pin:
    made = Pin(cid(number), name, 10, f"{number:064x}", 3, 1, 1_790_000_000, stamp, "node")
    return made._replace(**fields)  # type: ignore[arg-type]


def all_records(catalog: Catalog) -> list[Pin]:
    return [record for number in range(256) for record in catalog.bucket(number)]


def delete_database(path: Path) -> None:
    for part in path.parent.glob(path.name + "*"):
        part.unlink()


def all_lines(journal: Path) -> list[Pin]:
    problems: list[str] = []
    found = list(read_snapshot(journal, problems.append))
    assert problems == []
    return found
