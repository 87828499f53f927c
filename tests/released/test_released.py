"""Compatibility with releases: their data is readable, their requests get the same responses, and theirs parse.

`record` makes the recordings, one for each commit that has a file here.
"""

from __future__ import annotations

import contextlib
import functools
import json
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import CLI, Node, free_port, run
from devtools.harness.s3 import S3Client
from p2pfs import Client
from p2pfs.client import answers, reports
from p2pfs.client.parsing import parse
from p2pfs.core.meta.pins import Pin
from p2pfs.core.swim.member import news_from_wire
from p2pfs.net import tls
from p2pfs.node.handlers.health import Checkup
from p2pfs.node.members.handshake import parse_hello
from tests.released.record import PARTS
from tests.released.talk import Talk, content, differences
from tests.sockets import material

HERE = Path(__file__).parent
RECORDS = {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}


def each(read: Callable[[Any], object]) -> Callable[[Any], object]:
    """Apply a parser to one object or to each of a list."""
    return lambda rows: [read(row) for row in (rows if isinstance(rows, list) else [rows])]


def of(shape: type[Any]) -> Callable[[Any], object]:
    return functools.partial(parse, shape)


READERS: dict[str, tuple[Callable[[Any], object] | None, Callable[[Any], object] | None]] = {
    "HELLO": (None, lambda said: parse_hello(json.dumps(said).encode())),
    "HEALTH": (None, lambda said: Checkup.from_wire(json.dumps(said).encode())),
    "PING": (None, news_from_wire), "MEMBERS": (None, news_from_wire), "BUCKET": (each(Pin.from_wire), None),
    "READ": (None, of(answers.ReadEnd)), "LIST": (each(of(answers.Entry)), None), "STAT": (None, of(answers.Stat)),
    "EXPLAIN": (each(of(answers.Placement)), of(answers.Explanation)), "EXPORT": (None, of(answers.ExportEnd)),
    "FETCH": (None, of(answers.FetchEnd)), "STORE": (None, of(answers.Stored)), "UNPIN": (None, of(answers.Unpinned)),
    "RESTORE": (None, of(answers.Repinned)), "PEERS": (each(of(answers.Peer)), None),
    "STATUS": (None, of(reports.Status)),
}
"""For each verb, the parsers of the response's parts and of its final body."""


@pytest.fixture(scope="module", params=RECORDS)
def commit(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def s3_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def http_port() -> int:
    return free_port()


def as_of_now(member: tarfile.TarInfo, path: str) -> tarfile.TarInfo:
    """Reset the mtime, or unpinned blocks that `restore` needs would be collected a year after the recording."""
    member.mtime = time.time()
    return member


@contextlib.contextmanager
def running(commit: str, folder: Path, s3_port: int, http_port: int) -> Iterator[Node]:
    """Run this version with a release's data directory and configuration."""
    with tarfile.open(HERE / f"{commit}.tar.xz") as archive:
        archive.extraction_filter = as_of_now
        archive.extractall(folder)
    node = Node(folder, "node", {
        "cluster.secret_file": str(folder / "secret"), "s3.listen": f"127.0.0.1:{s3_port}",
        "gateway.listen": f"127.0.0.1:{http_port}",
    })
    node.config = folder / "node.ini"
    try:
        yield node.start()
    finally:
        node.kill()


@pytest.fixture(scope="module")
def node(commit: str, s3_port: int, http_port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running(commit, tmp_path_factory.mktemp("released"), s3_port, http_port) as node:
        yield node


def test_what_was_stored_is_read_back(commit: str, node: Node, tmp_path: Path) -> None:
    folder, record = node.folder, RECORDS[commit]
    preserved = record.get("preserved", {})
    with Client(node.control, key_file=folder / "key", passphrase=(folder / "word").read_text()) as client:
        assert client.status().id == record["id"]
        for number, (ref, hash) in enumerate({**record["stored"], **preserved}.items()):
            got = client.get(ref, tmp_path / str(number))
            assert content(got, is_preserved=ref in preserved) == hash, ref


def test_who_asked_before_is_answered_in_the_same_way(
    commit: str, node: Node, s3_port: int, http_port: int, tmp_path: Path
) -> None:
    member = material(tmp_path, (node.folder / "secret").read_text().strip())
    command = functools.partial(run, CLI, f"--node={node.control}", cwd=node.folder)
    context = tls.client_context(*member.files)
    talk = Talk(command, node, context, member.id, s3_port, http_port)
    found = [
        f"{who} {says!r}: {difference}"
        for who, says, heard in RECORDS[commit]["talk"] for difference in differences(heard, talk.ask(who, says))
    ]
    talk.close()
    assert not found, "\n".join(found)


def test_an_upload_that_e02f8ee_began_is_completed_after_a_crash_and_a_collection(tmp_path: Path) -> None:
    port = free_port()
    client, path = S3Client([port]), "/photos/not complete"
    with running("e02f8ee", tmp_path, port, free_port()) as node:
        node.kill()
        node.options["storage.gc_grace"] = "0s"
        node.start()
        node.cli("gc")
        upload = {"uploadId": client("GET", "/photos", query={"uploads": ""}).texts("UploadId")[0]}
        etags = enumerate(client("GET", path, query=upload).texts("ETag"), 1)
        parts = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>" for number, etag in etags)
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        assert client("POST", path, body.encode(), upload).outcome == (200, "")
        assert client("GET", path).body == b"".join(PARTS)
        assert client("GET", "/vault/compliance").body == b"compliance"


@pytest.mark.parametrize("verb", READERS)
def test_what_an_older_node_says_is_understood(verb: str) -> None:
    """Fields added since the release must have defaults."""
    for commit, record in RECORDS.items():
        heard = [heard for _, says, heard in record["talk"] if says.startswith(f"{verb} ") or says == f"{verb}\r\n"]
        assert heard, commit
        for parts, *last in heard:
            for read, said in zip(READERS[verb], [parts, *last], strict=False):
                if last and read is not None:
                    read(said)
