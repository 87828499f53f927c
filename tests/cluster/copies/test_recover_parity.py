"""docs/recover.py rebuilds erasure-coded files from the disks of a stopped node."""

import hashlib
import itertools
import json
import random
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness.block_copies import block_copies, copies_of
from devtools.harness.cluster import ROOT, Cluster, wait_until
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from tests.unit.content.stripes.encoding import encode
from tests.vectors.reed_solomon import leaves_of

CONTENT = random.Random(0).randbytes(6 * 256 * 1024 + 100_001)
"""Seven leaves: a full stripe, and three that are cut."""
SEARCH = b"searching all blocks"

pytestmark = pytest.mark.trouble


class Stored(NamedTuple):
    cid: str
    map: CID
    data_dir: Path
    disks: list[Path]


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Stored:
    folder = tmp_path_factory.mktemp("parity")
    disks = [folder / f"disk{number}" for number in range(6)]
    for disk in disks:
        disk.mkdir()
    (folder / "file").write_bytes(CONTENT)
    options = {"storage__disks": ",".join(map(str, disks)), "storage__disk_timeout": "60s"}
    with Cluster(folder, 1, **options) as nodes:
        (receipt,) = nodes[0].json("store", "--parity=4+2", "--chunker=fixed-256KiB", str(folder / "file"))
        cids = CID.parse(receipt["cid"]), CID.parse(receipt["coding"].split(",")[1])
        wait_until(lambda: all(len(copies_of(it.multihash, *disks)) >= 3 for it in cids), 120, "copies of root and map")
        assert nodes[0].stop() == 0
    return Stored(receipt["cid"], cids[1], nodes[0].data_dir, disks)


def only_blocks(stored: Stored, folder: Path) -> list[Stripe]:
    """Copy the block files and packs, and nothing else, and return their stripes."""
    for path in (path for disk in stored.disks for name in ("blocks", "packs") for path in disk.glob(name)):
        shutil.copytree(path, folder / path.name, copy_function=shutil.copyfile, dirs_exist_ok=True)
    return list(stripe_map.decode(stored.map, copies_of(stored.map.multihash, folder)[0].read()).stripes)


def lose(block: bytes, folder: Path) -> None:
    """Erase the bytes too: recover.py reads the records of a pack that are only marked as removed."""
    for copy in copies_of(block, folder):
        copy.overwrite(bytes(copy.size))
        copy.unlink()


def recover(cid: str, *folders: Path) -> subprocess.CompletedProcess[bytes]:
    """Run docs/recover.py without any installed package."""
    command = [sys.executable, "-IS", ROOT / "docs" / "recover.py", cid, *folders]
    return subprocess.run(command, capture_output=True, check=False, timeout=120)


@pytest.mark.slow
def test_any_four_disks_suffice(stored: Stored) -> None:
    for disks in itertools.combinations(stored.disks, 4):
        done = recover(stored.cid, stored.data_dir, *disks)
        assert done.stdout == CONTENT and done.returncode == 0 and SEARCH not in done.stderr, done.stderr


def test_the_catalog_leads_to_the_map(stored: Stored) -> None:
    done = recover(stored.cid, stored.data_dir, *stored.disks[2:])
    assert done.stdout == CONTENT and done.stderr == b""


def test_the_map_is_found_without_a_catalog_and_damaged_blocks_are_rebuilt(stored: Stored, tmp_path: Path) -> None:
    stripes = only_blocks(stored, tmp_path)
    assert sorted(len(it.leaves) for it in stripes) == [1, 1, 1, 4]
    for stripe in stripes:
        lose(stripe.data[0], tmp_path)
        copies_of(stripe.data[-1], tmp_path)[0].overwrite(b"damaged")
    done = recover(stored.cid, tmp_path)
    assert done.stdout == CONTENT and SEARCH in done.stderr, done.stderr


@pytest.mark.parametrize("stripe", range(4))
def test_too_few_blocks_are_an_error(stored: Stored, stripe: int, tmp_path: Path) -> None:
    for block in only_blocks(stored, tmp_path)[stripe].blocks[2:5]:
        lose(block, tmp_path)
    done = recover(stored.cid, tmp_path)
    assert done.returncode == 1 and b"too few other blocks of its stripe" in done.stderr
    assert CONTENT.startswith(done.stdout) and done.stdout != CONTENT


def test_a_wrong_map_gives_no_wrong_bytes(stored: Stored, tmp_path: Path) -> None:
    lose(only_blocks(stored, tmp_path)[0].data[0], tmp_path)
    for copy in copies_of(stored.map.multihash, tmp_path):
        right, path = copy.read(), tmp_path / "blocks" / copy.name[:3] / copy.name
        copy.overwrite(bytes(copy.size))
    path.parent.mkdir(exist_ok=True)
    content = json.loads(right)
    wrong = [content | {"stripes": [it | {"k": k} for it in content["stripes"]]} for k in (5, 0, 300, "x", None)]
    for data in (right[:-9], *(json.dumps(it, separators=(",", ":")).encode() for it in wrong)):
        path.with_name(hashlib.sha256(data).hexdigest()).write_bytes(data)
    done = recover(stored.cid, tmp_path)
    assert done.returncode == 1 and CONTENT.startswith(done.stdout) and b"Traceback" not in done.stderr
    path.write_bytes(right)
    assert recover(stored.cid, tmp_path).stdout == CONTENT


@pytest.mark.parametrize(("k", "m", "lost"), [(2, 1, [1]), (8, 3, [0, 4, 7]), (8, 3, [2, 3, 9]), (2, 3, [0, 1, 2])])
def test_other_codes_and_linked_maps(k: int, m: int, lost: list[int], tmp_path: Path) -> None:
    stripe, blocks = encode(Redundancy(k, m), leaves_of([1000 + 37 * it for it in range(k)]))
    part = stripe_map.encode(stripe_map.MapBlock([stripe]))
    root = stripe_map.encode(stripe_map.MapBlock(maps=[part.cid]))
    for data in (part.data, root.data, *(it for position, it in enumerate(blocks) if position not in lost)):
        name = hashlib.sha256(data).hexdigest()
        (directory := tmp_path / "blocks" / name[:3]).mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    (tmp_path / "ledger.jsonl").write_text(json.dumps([json.dumps({"coding": f"{k}+{m},{root.cid}"})]))
    for position in (it for it in lost if it < k):
        done = recover(str(CID(RAW, stripe.blocks[position])), tmp_path)
        assert done.stdout == blocks[position] and done.stderr == b""


@pytest.mark.parametrize("damaged", ["headers", "tables"])
def test_either_the_headers_or_the_tables_of_the_packs_are_enough(stored: Stored, tmp_path: Path, damaged: str) -> None:
    only_blocks(stored, tmp_path)
    for copy in block_copies(tmp_path) if damaged == "headers" else ():
        copy.overwrite(bytes(len(copy.header)), -len(copy.header))
    for pack in tmp_path.glob("packs/*.pack") if damaged == "tables" else ():
        pack.write_bytes(pack.read_bytes()[:-20] + b"x" * 12 + pack.read_bytes()[-8:])
    assert recover(stored.cid, tmp_path).stdout == CONTENT
