"""Tests that a real node rejects requests beyond docs/internals/LIMITS.md with the right error, and keeps serving."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.attacks import Target
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.catalog.pins import MAX_NAME_BYTES
from p2pfs.cluster.swim.member import MAX_BROADCASTS, MAX_ROWS, Member
from p2pfs.cluster.verbs import Table
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.net import tls
from p2pfs.net.timeouts import TimeLimits
from p2pfs.pins.verbs import MAX_REPLICAS
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.block_verbs import MAX_HAVE_CIDS, MAX_LISTING_BYTES, MAX_LOCATED
from p2pfs.transfers.records import MAX_DEPTH
from tests.cluster.operations.refusals import message

CIDS = [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(MAX_HAVE_CIDS + 1)]
ME = Member("", "evil", ("127.0.0.1:9",), incarnation=1)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("limits"), 1) as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def target(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Target:
    return Target(node.address, node.options["cluster.secret"], tmp_path_factory.mktemp("member"))


def gossip_body(target: Target, rows: int) -> bytes:
    others = [ME._replace(id=f"other-{number}") for number in range(rows)]
    # A member that has left owns no blocks, so the other tests still see a one-node cluster.
    return Table(target.member._replace(state="left"), others).to_body()


def listing(count: int, rest: str = "1") -> bytes:
    return "\n".join(f"{cid} {rest}" for cid in CIDS[:count]).encode()


def put(listed: bytes, size: int) -> bytes:
    return message(f"PUTBLOCKS {len(listed)}", listed + bytes(size))


MEMBER_CASES: dict[str, tuple[bytes, type[errors.P2pfsError]]] = {
    "a line": (b"HAVE " + b"x" * wire.MAX_LINE + b"\r\n", errors.TooLong),
    "digits of a length": (b"PIN " + b"0" * (wire.MAX_LENGTH_DIGITS + 1) + b"\r\n", errors.ProtocolError),
    "a block": (put(listing(1, str(wire.MAX_BLOCK + 1)), 0), errors.TooBig),
    "a message": (b"PIN %d\r\n" % (wire.MAX_MESSAGE + 1), errors.TooBig),
    "CIDs of HAVE": (message("HAVE check", block_batch.pack_cids(CIDS)), errors.TooBig),
    "lines of DISCARD": (message("DISCARD", b"\n".join(b"%s 1" % str(cid).encode() for cid in CIDS)), errors.TooBig),
    "CIDs of LOCATE": (message("LOCATE check", block_batch.pack_cids(CIDS[: MAX_LOCATED + 1])), errors.TooBig),
    "replicas to put": (put(listing(129), 129), errors.TooBig),
    "bytes of replicas": (put(listing(2, str(wire.MAX_BLOCK // 2 + 1)), wire.MAX_BLOCK + 2), errors.TooBig),
    "blocks of stripes": (put(listing(17, "1 -"), 17), errors.TooBig),
    "a block of a stripe": (put(listing(1, f"{wire.MAX_BLOCK + 1} -"), 0), errors.TooBig),
    "a listing beyond the body": (message("PUTBLOCKS 9", b"x"), errors.TooBig),
    "a listing": (put(bytes(MAX_LISTING_BYTES + 1), 0), errors.TooBig),
    "more than is listed": (put(listing(1), 2), errors.ProtocolError),
    "a replica beside a stripe": (put(listing(2) + b" -", 2), errors.ProtocolError),
    "an identity CID in a stripe": (put(listing(1, "1 bafkqaaa"), 1), errors.ProtocolError),
    "an identity CID in a run": (message("GETBLOCKS run", b"bafkqaaa 1"), errors.ProtocolError),
    "blocks of a run": (message("GETBLOCKS run", listing(17)), errors.TooBig),
    "small blocks to get": (message("GETBLOCKS small", listing(129)), errors.TooBig),
    "blocks to search": (message("GETBLOCKS search", listing(2)), errors.TooBig),
    "a partition": (message("DIFFPINS 256", b""), errors.ProtocolError),
    "digests of a partition": (b"DIFFPINS 0 %d\r\n" % (wire.MAX_BLOCK + 1), errors.TooBig),
    "half a digest": (message("DIFFPINS 0", b"x" * 17), errors.ProtocolError),
    "brackets in brackets": (message("PIN", b"[" * 500_000), errors.ProtocolError),
    "a version": (b"HELLO p2pfs/2 client 0123456789abcdef 0\r\n", errors.ProtocolError),
    "another's id": (b"HELLO p2pfs/1 %s 0123456789abcdef 0\r\n" % (b"a" * 52), errors.IdentityRefused),
    "digits of a time": (b"HELLO p2pfs/1 x 0 %s\r\n" % (b"9" * 21), errors.ProtocolError),
}
LOCAL_CASES: dict[str, tuple[bytes, type[errors.P2pfsError]]] = {
    "folders in folders": (message("STORE", b"{}") + b"DIR d\r\n" * (MAX_DEPTH + 1), errors.Refused),
    "copies": (message("STORE", b'{"replicas": %d}' % (MAX_REPLICAS + 1)) + b"FILE -\r\nEND\r\n", errors.UsageError),
    "a pin's name": (message("STORE", b'{"name": "%s"}' % (b"n" * (MAX_NAME_BYTES + 1))), errors.UsageError),
    "control characters in a name": (message("STORE", rb'{"name": "a\u001b[2Jb"}'), errors.UsageError),
    "an entry's name": (message("STORE", b"{}") + b"DIR -\r\nSMALL %s 1\r\nxEND\r\n" % (b"n" * 256), errors.UsageError),
    "a name upwards": (message("STORE", b"{}") + b"DIR -\r\nSMALL .. 1\r\nxEND\r\n", errors.UsageError),
    "a link's target": (message("STORE", b"{}") + b"LINK - 4097\r\n", errors.TooBig),
    "a small file": (message("STORE", b"{}") + b"SMALL - %d\r\n" % (wire.MAX_SMALL + 1), errors.TooBig),
    "a part": (message("STORE", b"{}") + b"FILE -\r\nPART %d\r\n" % (wire.MAX_PART + 1), errors.TooBig),
    "a frame of a CAR": (message("IMPORT", b"{}") + b"PART 4\r\n\xff\xff\xff\x7fEND\r\n", errors.Malformed),
    "CIDs of READS": (
        message("READS", block_batch.pack_cids(CIDS[: block_batch.MAX_BLOCKS_PER_BATCH + 1])),
        errors.TooBig,
    ),
    "a REF": (b"STAT %s\r\n" % (b"x" * wire.MAX_LINE), errors.TooLong),
}


def error_response(sock: socket.socket, sent: bytes) -> bytes:
    """Send a request and return the error line of the response, skipping any progress lines."""
    response = b""
    with contextlib.suppress(OSError):
        sock.sendall(sent)
    sock.settimeout(TimeLimits().control_answer_s)
    with contextlib.suppress(OSError):
        while b"ERR " not in response or not response.endswith(b"\n"):
            piece = sock.recv(65536)
            if not piece:
                break
            response += piece
    return response[response.find(b"ERR ") :]


def check_served(node: Node) -> None:
    with Client(str(node.control)) as client:
        # The buffer is released after the response is sent, so the response may arrive first.
        wait_until(lambda: client.status().buffers_in_use == 0, 60, "no buffer is in use")
        assert [peer.name for peer in client.peers() if peer.self] == [node.name]


@pytest.mark.parametrize("case", MEMBER_CASES)
def test_member_request_over_limit(node: Node, target: Target, case: str) -> None:
    sent, error = MEMBER_CASES[case]
    with tls.connect(target.plain(), target.context, target.address, 10.0) as sock:
        assert error_response(sock, sent).startswith(b"ERR %s " % error.token.encode())
    check_served(node)


@pytest.mark.parametrize(("verb", "most"), [("PING", MAX_BROADCASTS), ("MEMBERS", MAX_ROWS)])
def test_gossip_row_limit(node: Node, target: Target, verb: str, most: int) -> None:
    with contextlib.closing(target.connect()) as connection:
        connection.request(verb, body=gossip_body(target, most))
        with pytest.raises(errors.ProtocolError, match=f"at most {most} rows"):
            connection.request(verb, body=gossip_body(target, most + 1))
    check_served(node)


def test_impersonating_a_member_is_rejected(node: Node, target: Target) -> None:
    body = Table(ME._replace(id="a" * 52), []).to_body()
    with contextlib.closing(target.connect()) as connection, pytest.raises(
        errors.IdentityRefused, match="claims to be"
    ):
        connection.request("MEMBERS", body=body)
    assert not any(row["id"] == "a" * 52 for row in node.json("peers"))


@pytest.mark.parametrize("case", LOCAL_CASES)
def test_client_request_over_limit(node: Node, case: str) -> None:
    sent, error = LOCAL_CASES[case]
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(node.control))
        assert error_response(sock, sent).startswith(b"ERR %s " % error.token.encode())
    check_served(node)


def test_rejected_requests_left_no_state(node: Node, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"a file")
    node.cli("store", str(tmp_path / "f"))
    assert [row["name"] for row in node.json("ls")] == ["f"]
    assert node.metric("p2pfs_greenlet_failures_total") == 0
    assert "Traceback" not in node.log()
