"""Tests that a real node serves requests exactly at the limits in docs/internals/LIMITS.md.

See test_limits_http.py for HTTP.
"""

import contextlib
import io
import json
import os
import select
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from devtools.harness.all_verbs import send_raw
from devtools.harness.attacks import Target
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from p2pfs.access import invitations
from p2pfs.catalog import pins
from p2pfs.cluster.hlc import stamp_of
from p2pfs.cluster.swim import member
from p2pfs.cluster.verbs import Table
from p2pfs.config.options import ALL_OPTIONS
from p2pfs.formats.ipld import car, dag, dag_cbor_json, dagpb, hamt, unixfs
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, DAG_CBOR
from p2pfs.formats.ipld.directory import MAX_NAME_BYTES, MAX_TARGET_BYTES
from p2pfs.ledger.rows import MAX_ROWS, RowKey
from p2pfs.local.tree_walk import MAX_TREE_DEPTH
from p2pfs.net import connection_limits, tls
from p2pfs.net.client_connection import split_address
from p2pfs.net.timeouts import TimeLimits
from p2pfs.pins.verbs import MAX_REPLICAS
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.block_verbs import LENGTH, MAX_HAVE_CIDS, MAX_TOKENS, Listed, Listing, Tokens
from p2pfs.protocol.hello import MAX_TEXT
from p2pfs.restore import ledger_merge
from p2pfs.restore.verbs import DISPLACED
from p2pfs.transfers import records as store_records
from tests.cluster import buckets
from tests.cluster.http.gateway import folder, pack
from tests.cluster.operations.refusals import message
from tests.unit.formats.ipld import dags
from tests.unit.formats.ipld.linked_blocks import block

pytestmark = pytest.mark.slow

LEAF = dags.raw(b"x")
SLOTS = int(ALL_OPTIONS["node.max_connections"].default)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A new node for each test, because earlier requests count towards the limits."""
    with Cluster(tmp_path / "cluster", 1) as cluster:
        yield cluster[0]
        assert "Traceback" not in cluster[0].log()


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(str(node.control)) as client:
        yield client


def identity(node: Node, path: Path) -> Target:
    path.mkdir()
    return Target(node.address, node.options["cluster.secret"], path)


def plain(node: Node, host: int) -> socket.socket:
    return socket.create_connection(split_address(node.address), 30, (f"127.0.0.{host}", 0))


def hello(sock: socket.socket, target: Target) -> socket.socket:
    secure = tls.connect(sock, target.context, target.address, 30.0)
    secure.settimeout(30)
    secure.sendall(f"HELLO {wire.VERSION} {target.id} {'0' * 16} 0\r\n".encode())
    assert secure.recv(4096).startswith(b"OK")
    return secure


def are_open(socks: Sequence[socket.socket], seconds: float = 0.0) -> bool:
    poll = select.poll()
    for sock in socks:
        poll.register(sock, select.POLLRDHUP)
    return not poll.poll(1000 * seconds)


# --- connections ---------------------------------------------------------------------------------------

def test_unauthenticated_connections_and_late_handshake(node: Node, tmp_path: Path) -> None:
    target = identity(node, tmp_path / "member")
    with contextlib.ExitStack() as stack:
        socks = [stack.enter_context(plain(node, 2 + number // connection_limits.MAX_UNAUTHENTICATED_PER_HOST))
                 for number in range(connection_limits.MAX_UNAUTHENTICATED)]
        assert are_open(socks, 0.7 * TimeLimits().handshake_s)
        hello(socks[0], target).close()


def test_slots_per_member_per_address_and_total(node: Node, tmp_path: Path) -> None:
    """Each address opens a full burst of connections, and then the rest at the permitted rate."""
    targets = [
        identity(node, tmp_path / str(number))
        for number in range(SLOTS // connection_limits.CONNECTIONS_PER_MEMBER + 1)
    ]
    share = SLOTS // connection_limits.ADDRESS_SHARE_DIVISOR
    with contextlib.ExitStack() as stack:
        socks: list[socket.socket] = []
        # minus the slots reserved for the one known member
        for number in range(SLOTS - connection_limits.SLOTS_PER_MEMBER):
            if number % share >= connection_limits.HANDSHAKE_BURST:
                assert are_open(socks, 1 / connection_limits.HANDSHAKES_PER_S)
            target = targets[number // connection_limits.CONNECTIONS_PER_MEMBER]
            socks.append(stack.enter_context(hello(plain(node, 2 + number // share), target)))
        assert are_open(socks)


def test_connections_to_the_control_socket(node: Node) -> None:
    with Client(str(node.control)) as client:
        assert client.store(io.BytesIO(LEAF.data)).cid == LEAF.cid
    with contextlib.ExitStack() as stack:
        socks = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(500)]
        for sock in socks:
            sock.connect(str(node.control))
            sock.settimeout(30)
            sock.sendall(message("READS", block_batch.pack_cids([LEAF.cid])))
            assert sock.recv(100).startswith(b"OK")
        assert node.status()["node"] == node.name
        assert are_open(socks)


# --- requests, members, catalog and ledger -------------------------------------------------------------

def test_batches(node: Node, tmp_path: Path) -> None:
    blocks = [dags.raw(b"%d" % number) for number in range(max(MAX_HAVE_CIDS, MAX_TOKENS))]
    cids, batch = [it.cid for it in blocks], [(it.cid, it.data) for it in blocks[: block_batch.MAX_BLOCKS_PER_BATCH]]
    with contextlib.closing(identity(node, tmp_path / "member").connect()) as connection:
        listing = Listing(Listed(cid, len(data)) for cid, data in batch).to_body()
        contents = b"".join(data for _, data in batch)
        assert connection.request("PUTBLOCKS", len(listing), body=listing + contents).count(b"- new") == len(batch)
        assert connection.request("GETBLOCKS", "small", body=listing)[LENGTH.size * len(batch) :] == contents
        assert connection.request("HAVE", "check", body=block_batch.pack_cids(cids[:MAX_HAVE_CIDS]))
        connection.request("DISCARD", body=Tokens((cid, 1) for cid in cids[-MAX_TOKENS:]).to_body())
    with buckets.Gateway(str(node.control)) as gateway:
        assert gateway.downloads.small_blocks(cids[: block_batch.MAX_BLOCKS_PER_BATCH]) == dict(batch)


def test_largest_member_row_and_pin(node: Node, client: Client, tmp_path: Path) -> None:
    target, text = identity(node, tmp_path / "member"), "é" * MAX_TEXT
    stored = client.store(io.BytesIO(b"x"), name="n" * pins.MAX_NAME_BYTES)
    row = target.member._replace(
        state="left", name=text, zone=text, version=text, capacity=member.MAX_CAPACITY,
        addresses=tuple(f"127.0.0.{2 + number}:9" for number in range(member.MAX_ADDRESSES)),
    )
    now_ms = target.member.incarnation
    pin = pins.Pin(stored.cid, "many", 1, None, pins.MAX_REPLICAS, 1, now_ms // 1000, stamp_of(now_ms), target.id)
    with contextlib.closing(target.connect()) as connection:
        connection.request("MEMBERS", body=Table(row, []).to_body())
        connection.request("PIN", body=wire.dump_json([pin.to_wire()]))
    assert {it["name"] for it in node.json("ls")} == {"many", "n" * pins.MAX_NAME_BYTES}


def test_max_replicas(client: Client) -> None:
    stored = client.store(io.BytesIO(b"x"), replicas=MAX_REPLICAS)
    assert b"".join(client.read(stored.cid)) == b"x"


def test_invitations(client: Client) -> None:
    tokens = {client.invite(lasts_s=invitations.MAX_TTL_S) for _ in range(invitations.MAX_OPEN)}
    assert len(tokens) == invitations.MAX_OPEN


def test_rows_per_transaction_and_load(node: Node) -> None:
    row_keys = [RowKey("test", "bucket", str(number)) for number in range(MAX_ROWS)]
    buckets.change(node, *((place, "{}") for place in row_keys))
    value = buckets.rows(node, "test", "bucket")[0]
    rows = [value._replace(row_key=RowKey("test", "other", str(number))).to_wire()
            for number in range(ledger_merge.MAX_LOAD_ROWS)]
    with buckets.Gateway(str(node.control)) as gateway:
        body = json.dumps({"rows": rows, "displaced": f"{DISPLACED}01234567"}).encode()
        assert send_raw(gateway, "LOAD", body=body)[1]


# --- content -------------------------------------------------------------------------------------------

def imported(node: Node, path: Path, root: Block, *blocks: Block) -> CID:
    path.write_bytes(pack(root.cid, (root, *blocks)))
    node.cli("import", str(path))
    return root.cid


def test_files(node: Node, client: Client, tmp_path: Path) -> None:
    large = dags.raw(bytes(dagpb.MAX_BLOCK_BYTES))
    wide = dags.file_node([(CID.parse("bafkqaaly"), 1)] * dagpb.MAX_LINKS)  # "x" inline: longer CIDs would not fit
    deep = [LEAF]
    for _ in range(dag.MAX_FILE_DEPTH):
        deep.insert(0, dags.file_node([(deep[0].cid, 1)]))
    for blocks, offset, data in (([large], 0, large.data), ([wide], dagpb.MAX_LINKS - 2, b"xx"), (deep, 0, b"x")):
        assert b"".join(client.read(imported(node, tmp_path / "in.car", *blocks), offset)) == data


def test_the_header_of_a_car() -> None:
    count = (car.MAX_HEADER_BYTES - 32) // (len(LEAF.cid.encode()) + 5)
    header = car.header([LEAF.cid] * count)
    assert len(header) > car.MAX_HEADER_BYTES - 64
    assert len(car.CarReader(io.BytesIO(header).read).roots) == count


def test_documents_and_shards(node: Node, client: Client, tmp_path: Path) -> None:
    nested = block(DAG_CBOR, b"\x81" * dag_cbor_json.MAX_DEPTH + b"\x00")
    assert b"".join(client.read(imported(node, tmp_path / "in.car", nested))) == nested.data
    shape = hamt.HamtParams(10, 3, 6)
    prefix = hamt.prefix_at(hamt.name_hash(b"name"), 0, shape)
    bitfield = unixfs.encode_shard(1 << int(prefix, 16))
    assert bitfield.endswith(b"\x80\x02") and 1 << shape.bits == hamt.MAX_FANOUT
    shard = dags.node([(LEAF.cid, prefix + b"name", 1)], bitfield[:-2] + b"\x80\x08")  # 1,024 as a varint
    assert b"".join(client.read(f"{imported(node, tmp_path / 'in.car', shard, LEAF)}/name")) == b"x"


def test_nested_directories(node: Node, client: Client, tmp_path: Path) -> None:
    nested = [LEAF]
    for _ in range(dag.MAX_PATH_DEPTH):
        nested.append(folder(d=nested[-1]))
    root = imported(node, tmp_path / "in.car", *reversed(nested))
    assert client.stat(root).blocks == dag.MAX_PATH_DEPTH + 1
    client.get(nested[MAX_TREE_DEPTH].cid, tmp_path / "out")
    assert tmp_path.joinpath("out", *"d" * MAX_TREE_DEPTH).read_bytes() == b"x"
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as response:
        sock.connect(str(node.control))
        sock.settimeout(60)
        sock.sendall(
            message("STORE", b"{}") + b"DIR d\r\n" * store_records.MAX_DEPTH + b"END\r\n" * store_records.MAX_DEPTH
        )
        assert b"OK " in next(line for line in response if b"OK " in line or b"ERR " in line)
    wait_until(lambda: node.cli("status", check=False).returncode == 0, 60, "all roots can be read")


def test_names_and_targets(client: Client, tmp_path: Path) -> None:
    name, target = "n" * MAX_NAME_BYTES, "t" * (MAX_TARGET_BYTES - 1)  # Linux counts the trailing NUL
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / name).symlink_to(target)
    client.get(client.store(tmp_path / "in").cid, tmp_path / "out")
    assert os.readlink(tmp_path / "out" / name) == target
