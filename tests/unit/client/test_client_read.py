"""Tests `Client.open`, range reads, CAR transfers and typed responses."""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import CID, Client, errors
from p2pfs.admin.status_verbs import Peer
from p2pfs.client.download.remote_file import MAX_WINDOW_BYTES, RemoteFile
from p2pfs.formats.json_records import decode, encode
from p2pfs.pins.verbs import Entry, Imported, Removed
from p2pfs.protocol import wire
from tests.unit.client.fake_node import FakeConnection, FakeNode, fake_cid, random_bytes

MIB = 1024 * 1024
WAIT_S = 60.0


def test_open_is_a_seekable_binary_file(node: FakeNode, client: Client) -> None:
    data = random_bytes(5 * MIB + 3)
    node.put(data, "big")
    with client.open("big") as file:
        assert file.seekable()
        assert file.read(10) == data[:10]
        assert file.seek(-5, os.SEEK_END) == len(data) - 5
        assert file.read() == data[-5:]
        assert file.read() == b""
        file.seek(MIB)
        node.put(b"another", "big")
        assert file.read(3 * MIB) == data[MIB : 4 * MIB]
        assert file.seek(len(data) + 100) and file.read(1) == b""
        with pytest.raises(ValueError, match="before the start"):
            file.raw.seek(-1)
    with pytest.raises(ValueError, match="closed"):
        file.read(1)


@given(st.binary(max_size=400_000), st.lists(st.tuples(st.integers(0, 450_000), st.integers(0, 300_000)), max_size=8))
def test_a_remote_file_reads_what_a_file_in_memory_does(data: bytes, reads: list[tuple[int, int]]) -> None:
    def read_range(offset: int, length: int) -> Iterator[bytes]:
        assert 0 < length <= MAX_WINDOW_BYTES
        assert offset + length <= len(data)
        yield from (data[at : min(at + 1000, offset + length)] for at in range(offset, offset + length, 1000))

    ours = io.BufferedReader(RemoteFile(CID.parse(fake_cid(data)), len(data), read_range), 4096)
    model = io.BytesIO(data)
    for offset, length in reads:
        assert ours.seek(offset) == model.seek(offset)
        assert ours.read(length) == model.read(length)
        assert ours.tell() == model.tell()
    ours.seek(0)
    assert ours.read() == data


@pytest.mark.trouble
def test_sequential_reads_grow_read_ahead(node: FakeNode, client: Client) -> None:
    node.put(random_bytes(20 * MIB), "big")
    with client.open("big") as file:
        while file.read(64 * 1024):
            pass
    lengths = [int(request[3]) for request in node.requests if request[0] == "READ"]
    assert max(lengths) == MAX_WINDOW_BYTES
    assert len(lengths) < 15


def test_read_range_and_early_close(node: FakeNode, client: Client) -> None:
    data = random_bytes(3 * MIB)
    cid = node.put(data)
    assert b"".join(client.read(cid, 100, 50)) == data[100:150]
    assert b"".join(client.read(cid)) == data
    pieces = client.read(cid)
    next(pieces)
    pieces.close()
    assert b"".join(client.read(cid, 5)) == data[5:]
    assert b"".join(client.read(CID.parse(cid))) == data


def test_answers_are_typed(node: FakeNode, client: Client) -> None:
    cid = node.put({b"d": {}, b"f": b"12345"}, "tree")
    assert [(entry.name, entry.type, entry.size) for entry in client.ls("tree")] == [
        ("d", "directory", None), ("f", "file", 5),
    ]
    pin = next(client.pins())
    assert (pin.name, pin.cid) == ("tree", CID.parse(cid))
    assert client.stat("tree").entries == 2
    assert [peer.name for peer in client.peers()] == ["a", "b"]
    assert client.status().verdict == "healthy"
    explained = client.explain("tree")
    assert [row.holders for row in explained] == [["a"]]
    assert explained.end.below_wanted == 1
    assert client.explain("tree").end.wanted == 2
    assert [one.name for one in client.remove("tree")] == ["tree"]
    assert list(client.pins()) == []


def test_car_in_and_out(node: FakeNode, client: Client, here: Path) -> None:
    Path("in.car").write_bytes(random_bytes(2 * MIB))
    imported = client.import_car("in.car", replicas=2)
    root = imported.roots[0]
    assert (node.trees[str(root.cid)], root.pinned) == (random_bytes(2 * MIB), True)
    assert node.options == {"replicas": 2}
    assert client.export_car("imported", "out.car") == 1
    assert Path("out.car").read_bytes() == b"CAR of " + random_bytes(2 * MIB)
    out = io.BytesIO()
    client.export_car(root.cid, out)
    assert out.getvalue() == Path("out.car").read_bytes()
    with pytest.raises(errors.NotFound):
        client.export_car("nothing", "new.car")
    assert sorted(os.listdir()) == ["in.car", "out.car"]


def test_export_does_not_replace_file_created_meanwhile(node: FakeNode, client: Client, here: Path) -> None:
    node.put(b"data", "name")
    original = node._export

    def export(conn: FakeConnection, line: wire.Line) -> None:
        Path("out.car").write_bytes(b"of somebody else")
        original(conn, line)

    node.hooks["EXPORT"] = export
    with pytest.raises(errors.Refused, match=r"is kept in (\S+)") as refused:
        client.export_car("name", "out.car")
    assert Path("out.car").read_bytes() == b"of somebody else"
    assert Path(str(refused.value).split()[-1]).read_bytes() == b"CAR of data"


@pytest.mark.trouble
@given(st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.just(fake_cid(b"")),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(
        st.sampled_from(["cid", "name", "size", "roots", "blocks", "new_blocks", "new_bytes", "type", "pinned"]), inner
    ),
))
def test_any_json_is_an_answer_or_a_protocol_error(value: Any) -> None:
    for shape in (Imported, Entry, Removed, Peer):
        try:
            parsed = decode(shape, value)
        except errors.ProtocolError:
            continue
        assert decode(shape, encode(parsed)) == parsed


@pytest.mark.parametrize(("offset", "length"), [(-5, 10), (0, -1), (5, -5), (-(2**21), None)])
def test_negative_range_is_rejected(
    node: FakeNode, client: Client, tmp_path: Path, offset: int, length: int | None
) -> None:
    (tmp_path / "f").write_bytes(random_bytes(100_000))
    for ref in (node.put(random_bytes(100_000)), client.store(tmp_path / "f", encrypt=True).link):
        assert ref is not None
        with pytest.raises(errors.UsageError, match="0 or more"):
            list(client.read(ref, offset, length))


def test_failed_or_closed_stream_has_no_summary(node: FakeNode, client: Client) -> None:
    node.put(random_bytes(100_000), "f")

    def disconnect(conn: FakeConnection, line: wire.Line) -> None:
        raise errors.Unreachable("it broke off")

    abandoned = client.explain("f")
    next(abandoned)
    abandoned.close()
    with pytest.raises(errors.UsageError, match="closed before its final"):
        abandoned.end.asked  # noqa: B018 - it raises
    assert list(abandoned) == []
    node.hooks["EXPLAIN"] = disconnect
    failed = client.explain("f")
    for _ in range(2):
        with pytest.raises(errors.Unreachable):
            list(failed)
    with pytest.raises(errors.Unreachable):
        failed.end.asked  # noqa: B018 - it raises
