"""Builds dag-cbor and dag-json blocks."""

import json

import cbor2

from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, DAG_CBOR, DAG_JSON
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


def block(codec: int, data: bytes, hash_code: int = SHA2_256) -> Block:
    return Block(CID(codec, multihash(hash_code, data)), data)


def dag_cbor(value: object) -> Block:
    return block(DAG_CBOR, cbor2.dumps(value))


def link(cid: CID) -> cbor2.CBORTag:
    return cbor2.CBORTag(42, b"\0" + cid.encode())


def dag_json(value: object) -> Block:
    return block(DAG_JSON, json.dumps(value).encode())
