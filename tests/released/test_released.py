"""Compatibility with releases: their data is readable, their requests get the same responses, and theirs parse.

`record` makes the recordings, one for each commit that has a file here.
"""

import contextlib
import functools
import json
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.checkout import LAST_RELEASE
from devtools.harness.cluster import CLI, Node, free_port, run, wait_until
from devtools.harness.s3 import S3Client
from p2pfs import Client
from p2pfs.admin.status_verbs import Explanation, Peer, Placement, Status
from p2pfs.catalog.pins import Pin
from p2pfs.client import Stored
from p2pfs.cluster.verbs import Table
from p2pfs.formats.json_records import decode
from p2pfs.health.verbs import NodeHealth
from p2pfs.net import tls
from p2pfs.pins.verbs import Entry, ExportEnd, FetchEnd, ReadEnd, Repinned, Stat, Unpinned
from p2pfs.protocol.hello import Hello
from p2pfs.protocol.wire import decode_body
from tests.released.record import PARTS
from tests.released.talk import NodeSession, content, differences
from tests.sockets import issue_tls_files

HERE = Path(__file__).parent
RECORDS = {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}

pytestmark = pytest.mark.trouble


def each(read: Callable[[Any], object]) -> Callable[[Any], object]:
    """Apply a parser to one object or to each of a list."""
    return lambda rows: [read(row) for row in (rows if isinstance(rows, list) else [rows])]


def parser_for(shape: type[Any]) -> Callable[[Any], object]:
    return functools.partial(decode, shape)


READERS: dict[str, tuple[Callable[[Any], object] | None, Callable[[Any], object] | None]] = {
    "HELLO": (None, parser_for(Hello)),
    "HEALTH": (None, lambda response: decode_body(NodeHealth, json.dumps(response).encode())),
    "PING": (None, parser_for(Table)), "MEMBERS": (None, parser_for(Table)), "DIFFPINS": (each(Pin.from_wire), None),
    "READ": (None, parser_for(ReadEnd)), "LIST": (each(parser_for(Entry)), None),
    "STAT": (None, parser_for(Stat)),
    "EXPLAIN": (each(parser_for(Placement)), parser_for(Explanation)),
    "EXPORT": (None, parser_for(ExportEnd)),
    "FETCH": (None, parser_for(FetchEnd)), "STORE": (None, parser_for(Stored)),
    "UNPIN": (None, parser_for(Unpinned)),
    "RESTORE": (None, parser_for(Repinned)), "PEERS": (each(parser_for(Peer)), None),
    "STATUS": (None, parser_for(Status)),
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


def with_current_mtime(member: tarfile.TarInfo, path: str) -> tarfile.TarInfo:
    """Reset the mtime, or unpinned blocks that `restore` needs would be collected a year after the recording."""
    member.mtime = time.time()
    return member


@contextlib.contextmanager
def running(commit: str, folder: Path, s3_port: int, http_port: int) -> Iterator[Node]:
    """Run this version with a release's data directory and configuration."""
    with tarfile.open(HERE / f"{commit}.tar.xz") as archive:
        archive.extraction_filter = with_current_mtime
        archive.extractall(folder)
    node = Node(folder, "node", {
        "cluster.secret_file": str(folder / "secret"), "s3.listen": f"127.0.0.1:{s3_port}",
        "gateway.listen": f"127.0.0.1:{http_port}", "s3.master_key_file": str(folder / "master-keys"),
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


def test_released_data_is_readable(commit: str, node: Node, tmp_path: Path) -> None:
    folder, record = node.folder, RECORDS[commit]
    preserved = record.get("preserved", {})
    with Client(node.control, key_file=folder / "key", passphrase=(folder / "word").read_text()) as client:
        assert client.status().id == record["id"]
        for number, (ref, hash) in enumerate({**record["stored"], **preserved}.items()):
            got = client.get(ref, tmp_path / str(number))
            assert content(got, is_preserved=ref in preserved) == hash, ref


def test_responses_match_the_recording(
    commit: str, node: Node, s3_port: int, http_port: int, tmp_path: Path
) -> None:
    member = issue_tls_files(tmp_path, (node.folder / "secret").read_text().strip())
    command = functools.partial(run, CLI, f"--node={node.control}", cwd=node.folder)
    context = tls.client_context(*member.files)
    wait_until(lambda: node.status()["verdict"] == "healthy", 60, "the first audit has ended")
    session = NodeSession(command, node, context, member.id, s3_port, http_port)
    mismatches = [
        f"{caller} {text!r}: {difference}"
        for caller, text, recorded in RECORDS[commit]["talk"]
        for difference in differences(recorded, session.request(caller, text))
    ]
    session.close()
    assert not mismatches, "\n".join(mismatches)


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
def test_recorded_responses_can_be_parsed(verb: str) -> None:
    """Fields added since the last release must have defaults."""
    talk = RECORDS[LAST_RELEASE]["talk"]
    recorded = [response for _, text, response in talk if text.startswith(f"{verb} ") or text == f"{verb}\r\n"]
    assert recorded
    for parts, *last in recorded:
        for read, response in zip(READERS[verb], [parts, *last], strict=False):
            if last and read is not None:
                read(response)
