"""Tests finding the links in untrusted dag-json and dag-cbor blocks."""

from unittest.mock import Mock

import pytest

from p2pfs import errors
from p2pfs.formats.ipld import dag, dag_cbor_json
from p2pfs.formats.ipld.cid import CBOR, DAG_CBOR, DAG_JSON, DAG_PB, JSON
from p2pfs.formats.ipld.multihash import SHA2_512
from tests.unit.formats.ipld.dags import BlockDict, node, raw
from tests.unit.formats.ipld.linked_blocks import block, dag_cbor, dag_json, link

LEAF = raw(b"leaf")


def test_walk_and_resolve_through_documents() -> None:
    plain = block(JSON, b'{"/": "no link"}', SHA2_512)
    inner = dag_json({"leaf": {"/": str(LEAF.cid)}, "bytes": {"/": {"bytes": "AAAA"}}, "plain": {"/": str(plain.cid)}})
    outer = dag_cbor({"list": [1, {"inner": link(inner.cid)}], "text": "x"})
    root = node([(outer.cid, b"document", 9)], b"\x08\x01")
    store = BlockDict((LEAF, plain, inner, outer, root))
    expected = [root.cid, outer.cid, inner.cid, LEAF.cid, plain.cid]
    assert [visit.cid for visit in dag.walk(store.block, root.cid)] == expected
    path = [b"document", b"list", b"1", b"inner", b"leaf"]
    assert dag.resolve_all(store.block, root.cid, path) == [
        root.cid,
        outer.cid,
        outer.cid,
        outer.cid,
        inner.cid,
        LEAF.cid,
    ]
    with pytest.raises(errors.Unsupported, match="ends at a value"):
        dag.resolve(store.block, root.cid, [b"document", b"text"])
    with pytest.raises(errors.NotFound):
        dag.resolve(store.block, root.cid, [b"document", b"list", b"2"])
    assert dag.kind(outer.cid, outer.data) == "file"
    assert dag.file_size(outer.cid, outer.data) == len(outer.data)


@pytest.mark.parametrize("codecs", [(DAG_PB, DAG_JSON), (DAG_JSON, DAG_PB)])
def test_walk_follows_a_block_under_each_codec(codecs: tuple[int, int]) -> None:
    both = b"\n{" + f'"leaf":{{"/":"{LEAF.cid}"}}}}'.encode().ljust(ord("{"))  # dag-pb without links, and JSON
    forms = [block(it, both) for it in codecs]
    root = node([(it.cid, b"%d" % number, 1) for number, it in enumerate(forms)], b"\x08\x01")
    assert LEAF.cid in [it.cid for it in dag.walk(BlockDict((root, *forms)).block, root.cid)]


def test_json_and_cbor_have_no_links() -> None:
    for codec in (JSON, CBOR):
        data = dag_json({"/": str(LEAF.cid)}).data
        assert [visit.cid for visit in dag.walk(BlockDict().load, block(codec, data).cid)] == [block(codec, data).cid]


@pytest.mark.parametrize(("codec", "data"), [
    (DAG_CBOR, b""), (DAG_CBOR, b"\x82\0"), (DAG_CBOR, b"\xd8\x2a\x41\x01"), (DAG_CBOR, b"\xd8\x2a\x43\0ab"),
    (DAG_CBOR, b"\xd8\x23\x62(a"), (DAG_CBOR, b"\xd8\x1c\x81\xd8\x1d\0"), (DAG_CBOR, b"\x81" * 100_000 + b"\0"),
    (DAG_CBOR, b"\x9b" + b"\x7f" * 8), (DAG_CBOR, b"\xa1\x80\0"), (DAG_CBOR, b"\x9f\xff"),
    (DAG_JSON, b""), (DAG_JSON, b"\xff"), (DAG_JSON, b"[" * 100_000), (DAG_JSON, b'{"/": "none"}'),
    (DAG_JSON, b"1" * 100_000),
])
def test_malformed_documents_are_rejected(codec: int, data: bytes) -> None:
    with pytest.raises(errors.Malformed):
        dag_cbor_json.parse(block(codec, data).cid, data)


@pytest.mark.parametrize("encode", [dag_cbor, dag_json])
def test_a_lack_of_memory_makes_no_block_malformed(encode, monkeypatch: pytest.MonkeyPatch) -> None:
    document = encode([link(LEAF.cid) if encode is dag_cbor else {"/": str(LEAF.cid)}])
    monkeypatch.setattr(dag_cbor_json, "CID", Mock(**{f"{it}.side_effect": MemoryError for it in ("decode", "parse")}))
    with pytest.raises(errors.Busy):
        dag_cbor_json.parse(document.cid, document.data)
