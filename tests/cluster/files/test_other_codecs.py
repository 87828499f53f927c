"""Tests that CARs with other codecs and hash functions are imported, replicated and exported intact."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, wait_until
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CBOR, CID, DAG_JSON, JSON, RAW
from p2pfs.formats.ipld.multihash import SHA2_512
from tests.unit.formats.ipld.linked_blocks import block, dag_cbor, dag_json, link

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes, so that blocks are replicated."""
    with Cluster(tmp_path_factory.mktemp("codecs"), 2, cluster__replicas="2") as cluster:
        yield cluster


def write(path: Path, root: Block, *blocks: Block) -> Path:
    path.write_bytes(car.header([root.cid]) + b"".join(
        car.frame(block.cid, block.data) + block.data for block in (root, *blocks)
    ))
    return path


def read(path: Path) -> dict[CID, bytes]:
    with path.open("rb") as file:
        return dict(car.CarReader(file.read))


def test_foreign_codecs_survive_import_gc_and_export(cluster: Cluster, tmp_path: Path) -> None:
    leaves = [
        block(JSON, b'{"plain": 1}'), block(CBOR, b"\xa0", SHA2_512), block(RAW, b"x" * 100_000, SHA2_512),
    ]
    inner = dag_json([{"/": str(leaf.cid)} for leaf in leaves])
    inner = Block(CID(DAG_JSON, inner.cid.multihash), inner.data)
    root = dag_cbor({"inner": link(inner.cid), "text": "kept as it is"})
    path = write(tmp_path / "in.car", root, inner, *leaves)
    one, other = cluster[0], cluster[1]
    one.cli("import", "--name=document", str(path))
    for node in (one, other):
        node.json("audit", "--wait")
        assert node.json("gc")[-1]["collected_blocks"] == 0
        wait_until(lambda node=node: node.status()["verdict"] == "healthy", 60, f"{node.name}: all is well")
    assert other.json("explain", "document")[-1]["fewest"] == 2
    other.cli("export", "document", "-o", str(tmp_path / "out.car"))
    assert read(tmp_path / "out.car") == read(path)
    assert other.cli("cat", f"{root.cid}/inner/0").stdout == '{"plain": 1}'


def test_block_with_wrong_hash_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    right = block(RAW, b"right", SHA2_512)
    path = write(tmp_path / "bad.car", Block(right.cid, b"wrong"))
    done = cluster[0].cli("import", str(path), check=False)
    assert done.returncode == 5, done.stderr
    assert "which it claims to be" in done.stderr
