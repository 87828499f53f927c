"""Tests `get LINK` against a real node, through a proxy that damages, cuts and replaces responses."""

import contextlib
import hashlib
import io
import itertools
import json
import os
import random
import threading
import zlib
from collections.abc import Callable, Iterator
from http.client import HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from devtools.harness.cluster import CLI, Node, run, wait_until
from p2pfs import Client, errors
from p2pfs.client.share import http_reader, listing
from p2pfs.formats.ipld import car, dagpb
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.gateway.files.entry_sources import encode_cursor
from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.share.folders import ROWS_PER_PAGE
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.shares.share_transfer import PIECE_BYTES, Entry, Head, encode_head, frame, read_head
from tests.cluster import buckets
from tests.cluster.http.http_client import HttpResponse, connect_slowly, http_request
from tests.cluster.http.share_fixtures import ODD, put

BIG = random.Random(1).randbytes(3 * PIECE_BYTES + 5)
FILES = {"big": BIG, "empty": b"", f"sub/{ODD}": b"odd"}


class Proxy(ThreadingHTTPServer):
    origin = ""
    connections = sent = 0
    is_old = False
    max_post_bytes = 1 << 20
    alter: Callable[[bytes], bytes] = bytes

    def to(self, url: str) -> str:
        self.origin = url.partition("/share/")[0]
        return url.replace(self.origin, f"http://127.0.0.1:{self.server_port}")


class Forwarder(BaseHTTPRequestHandler):
    server: Proxy
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        self.server.connections += 1
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        self.forward(None)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.forward(body) if len(body) <= self.server.max_post_bytes else self.send_error(413)

    def forward(self, request: bytes | None) -> None:
        path = self.path.partition("?")[0] if self.server.is_old else self.path
        response = http_request(self.server.origin + path, self.command, request)
        body = self.server.alter(response.body)
        self.server.sent += len(body)
        self.close_connection = len(body) < len(response.body)
        self.send_response_only(response.status)
        self.send_header("Content-Type", response.headers["Content-Type"])
        self.send_header("Content-Length", str(max(len(body), len(response.body))))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(http_reader, "RETRY_PAUSES_S", (0.0,))
    with Proxy(("127.0.0.1", 0), Forwarder) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        yield proxy
        proxy.shutdown()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("share")
    with buckets.serving(folder, gateway__listen="127.0.0.1:0") as cluster, Client(cluster[0].control) as client:
        s3 = buckets.boto(cluster[0])
        s3.create_bucket(Bucket="bucket")
        (folder / "tree/pub/sub").mkdir(parents=True)
        for name, data in FILES.items():
            (folder / "tree/pub" / name).write_bytes(data)
            os.utime(folder / "tree/pub" / name, (1000, 1000))
            put(client, f"names/pub/{name}", data)
            s3.put_object(Bucket="bucket", Key=f"pub/{name}", Body=data, ServerSideEncryption="AES256")
        for key in ("../up", "/abs", "a", "a/b", "marker/", "\x1b[2J//x"):
            s3.put_object(Bucket="bucket", Key=f"odd/{key}", Body=b"")
        client.store(folder / "tree", preserve=True)
        yield cluster[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control, timeout_s=60) as client:
        yield client


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(it.relative_to(folder)): it.read_bytes() for it in folder.rglob("*") if it.is_file()}


def flip(body: bytes) -> bytes:
    return body[:-1] + bytes([body[-1] ^ 1])


@pytest.mark.parametrize("root", ["tree", "names", "s3://bucket"])
def test_folders_files_and_ranges(client: Client, proxy: Proxy, tmp_path: Path, root: str) -> None:
    url, visitor = client.share(f"{root}/pub").url, Client(tmp_path / "no-node")
    assert files_in(visitor.get(proxy.to(url), tmp_path)) == FILES
    assert (os.listdir(tmp_path), proxy.connections) == (["pub"], 1)
    modified = (tmp_path / "pub/big").stat().st_mtime
    assert modified == 1000 if root == "tree" else modified.is_integer()
    assert files_in(visitor.get(url + "sub", tmp_path)) == {ODD: b"odd"}
    assert visitor.get(client.share(f"{root}/pub/sub/{ODD}").url, tmp_path) == tmp_path / ODD
    assert (tmp_path / ODD).stat().st_mtime == (tmp_path / "pub/sub" / ODD).stat().st_mtime
    assert b"".join(visitor.read(url + "big", 7, PIECE_BYTES + 1)) == BIG[7 : PIECE_BYTES + 8]
    seen = http_request(url + "?transfer").body + http_request(f"{url}big?transfer&have={len(BIG)}").body
    for hidden in (b"bafk", b"bafy", root.encode(), hashlib.sha256(BIG[:PIECE_BYTES]).digest()):
        assert hidden not in seen


def test_damage_and_cuts_are_retried(client: Client, proxy: Proxy, tmp_path: Path) -> None:
    url, turns = proxy.to(client.share("tree/pub").url), itertools.cycle([True, False])
    proxy.alter = lambda body: flip(body) if next(turns) else body
    assert files_in(client.get(url, tmp_path / "damaged")) == FILES
    proxy.alter = lambda body: body[: PIECE_BYTES + 1000]
    assert files_in(client.get(url, tmp_path / "cut")) == FILES
    proxy.alter = lambda body: body.replace(b"empty", b"emptx")
    with pytest.raises(errors.Corrupt):
        client.get(url, tmp_path)


def test_a_proxy_that_takes_only_small_posts(client: Client, proxy: Proxy, tmp_path: Path) -> None:
    url, proxy.max_post_bytes = proxy.to(client.share("tree/pub").url), 40  # enough for the listings
    result = client.get(url, target := tmp_path / "pub", update=True)
    assert (files_in(target), result.new, result.reused_bytes) == (FILES, len(FILES), 0)
    (target / "empty").unlink()
    (target / "sub" / ODD).write_bytes(b"new")
    client.get(url, target, update=True)
    assert files_in(target) == FILES


def test_a_proxy_that_takes_no_posts(client: Client, proxy: Proxy, tmp_path: Path) -> None:
    url, proxy.max_post_bytes = proxy.to(client.share("tree/pub").url), 0
    assert files_in(client.get(url, tmp_path)) == FILES
    (tmp_path / "pub/big").write_bytes(flip(BIG))
    assert client.get(url + "big", tmp_path / "pub/big", update=True).fetched_bytes == 5
    assert client.get(url, tmp_path / "pub", update=True).same == len(FILES)


@pytest.mark.parametrize("root", ["tree", "names", "s3://bucket"])
def test_updates_from_each_source(client: Client, tmp_path: Path, root: str) -> None:
    url = client.share(f"{root}/pub").url
    target = tmp_path / "pub"
    assert client.get(url, target, update=True).new == len(FILES)
    (target / "big").write_bytes(b"shift" + BIG)
    (target / "sub" / ODD).write_bytes(b"new")
    result = client.get(url, target, update=True)
    assert (files_in(target), result.changed, result.same) == (FILES, 2, 1)
    assert result.fetched_bytes < 50_000


def test_wrong_differences_are_not_believed(client: Client, proxy: Proxy, tmp_path: Path) -> None:
    (target := tmp_path / "big").write_bytes(BIG[:9000] + b"edit" + BIG[9004:])
    proxy.alter = lambda body: frame(flip(body[36:])) if BIG[9000:9100] in body and len(body) < PIECE_BYTES else body
    assert client.get(proxy.to(client.share("tree/pub/big").url), target, update=True).fetched_bytes > PIECE_BYTES
    assert target.read_bytes() == BIG


def post(url: str, **batch: object) -> HttpResponse:
    return http_request(f"{url}?transfer", "POST", json.dumps(batch).encode())


def test_a_batch_opens_only_what_a_get_opens(client: Client) -> None:
    put(client, "names/outside", b"secret")
    share = client.share("names/pub/")
    paths = ["../outside", "sub/../../outside", "/names/outside", "..", "nothing", "x" * 4097]
    for kind, wrong in (("files", "sub"), ("folders", "big")):
        answer = post(share.url, **{kind: [{"path": it} for it in (*paths, wrong)]})
        assert answer.body == encode_head(Head("", status="missing")) * 7
    batches = {"files": [{"path": "big"}], "folders": [{"path": ""}], "chunks": [[0, 9]], "ranges": [[0, 9]]}
    for kind, items in batches.items():
        answer = post(share.url + "big", **{kind: items})
        assert (answer.status, b"bafk" in answer.body, b"names" in answer.body) == (200, False, False)
    assert post(share.url + "big", ranges=[[0, len(BIG) + 1]]).status == post(share.url, ranges=[[0, 1]]).status == 404
    for bad in (
        {}, batches, {"files": [{"path": "a"}] * 1025}, {"files": [{"path": "a" * 4000}] * 50},
        {"folders": [{"path": "", "after": "!"}]},
        {"ranges": [[5, 9], [0, 9]]}, {"chunks": [[0, 1 << 30]]}, {"chunks": [[it, it + 1] for it in range(513)]},
    ):
        assert post(share.url + "big", **bad).status == 400
    client.revoke_share(share.id)
    assert {post(share.url + "big", **{kind: items}).status for kind, items in batches.items()} == {404}


def until_cut(response: HTTPResponse) -> Iterator[bytes]:
    with contextlib.suppress(ConnectionError, HTTPException):
        yield from iter(lambda: response.read(PIECE_BYTES), b"")


def test_a_batch_ends_with_its_link(client: Client) -> None:
    put(client, "piece", BIG[: PIECE_BYTES // 4])
    share = client.share("piece")
    with contextlib.closing(connect_slowly(urlsplit(share.url).port or 0)) as connection:
        connection.request("POST", f"{share.path}?transfer", json.dumps({"files": [{"path": ""}] * 1024}))
        response = connection.getresponse()
        client.revoke_share(share.id)
        received = sum(map(len, until_cut(response)))
    assert received < 40 * PIECE_BYTES


def test_few_large_batches_wait_for_their_clients(client: Client) -> None:
    put(client, "stalled", BIG[: PIECE_BYTES // 4])
    share, wants, statuses = client.share("stalled"), [{"path": ""}] * 200, []
    with contextlib.ExitStack() as stack:
        for _ in range(memory_admission.BATCHES + 1):
            connection = stack.enter_context(contextlib.closing(connect_slowly(urlsplit(share.url).port or 0)))
            connection.request("POST", f"{share.path}?transfer", json.dumps({"files": wants}))
            statuses.append(stack.enter_context(connection.getresponse()).status)
        assert statuses == [200] * memory_admission.BATCHES + [413]
        assert post(share.url, files=wants[:1]).status == 200
    wait_until(lambda: post(share.url, folders=wants).status == 200, 10, "a place for a batch")


@pytest.mark.parametrize("root", ["cut/", "s3://bucket/cut/"])
def test_a_listing_continues_after_each_page(client: Client, root: str) -> None:
    names = sorted(["a", "z", *[it for it in map("n{}".format, range(300)) if not zlib.crc32(it.encode()) % 64][:2]])
    for name in names:
        put(client, root + name, b"")
    url, after = client.share(root).url, ""
    for expected in (names[:1], names[1:2], names[2:]):
        page = read_head(io.BytesIO(post(url, folders=[{"path": "", "after": after}]).body).read)
        assert [it.path for it in page.entries] == expected
        after = page.next


def test_outages(client: Client, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    url, lengths = proxy.to(client.share("tree/pub/big").url), iter([PIECE_BYTES + 1000, 0, 0, 0, None])
    proxy.alter = lambda body: body[: next(lengths, 0)]
    assert b"".join(client.read(url)) == BIG
    monkeypatch.setattr(http_reader, "OUTAGE_S", 0.1)
    with pytest.raises(errors.Unreachable):
        list(client.read(url))


@pytest.mark.parametrize("event", ["nothing", "damaged", "changed"])
def test_resuming_keeps_only_what_is_right(client: Client, proxy: Proxy, tmp_path: Path, event: str) -> None:
    put(client, f"{event}/a/gone", b"gone")
    put(client, f"{event}/big", data := BIG)
    url = proxy.to(client.share(f"{event}/").url)
    proxy.alter = lambda body: flip(body) if body.endswith(BIG[-5:]) else body
    with pytest.raises(errors.Corrupt):
        client.get(url, tmp_path)
    assert not (tmp_path / event).exists()
    client.remove(f"{event}/a/gone")
    if event == "damaged":
        next(tmp_path.rglob("big")).write_bytes(flip(BIG[:-5]))
    elif event == "changed":
        put(client, f"{event}/big", data := BIG[:PIECE_BYTES] + bytes(100))
    proxy.alter, proxy.sent = bytes, 0
    assert files_in(client.get(url, tmp_path)) == {"big": data}
    assert proxy.sent < 2000 + PIECE_BYTES * (event == "damaged")
    assert os.listdir(tmp_path) == [event]


def test_versions_are_never_mixed(client: Client, proxy: Proxy) -> None:
    put(client, "moving", BIG)
    proxy.alter = lambda body: body[: PIECE_BYTES + 1000]
    next(pieces := client.read(proxy.to(client.share("moving").url)))
    put(client, "moving", flip(BIG))
    with pytest.raises(errors.Refused, match="changed"):
        list(pieces)


def test_pages_and_a_directory_among_pins(client: Client, tmp_path: Path) -> None:
    for number in range(ROWS_PER_PAGE):
        (tmp_path / str(number)).symlink_to("z")
    (tmp_path / "z").write_bytes(b"last")
    client.store(tmp_path, name="mixed/dir")
    put(client, "mixed/dir/pin", b"pin")
    left_out: list[SkippedEntry] = []
    target = client.get(client.share("mixed/").url, tmp_path, on_left_out=left_out.append)
    assert (files_in(target), len(left_out)) == ({"dir/z": b"last", "dir/pin": b"pin"}, ROWS_PER_PAGE)


def test_an_imported_directory_that_states_no_sizes(client: Client, tmp_path: Path) -> None:
    leaf = CID(RAW, b"\x12\x20" + hashlib.sha256(b"data").digest())
    block = dagpb.encode([(leaf.encode(), b"a", 0)], b"\x08\x01")
    root = CID(DAG_PB, b"\x12\x20" + hashlib.sha256(block).digest())
    frames = car.frame(root, block) + block + car.frame(leaf, b"data") + b"data"
    (tmp_path / "car").write_bytes(car.header([root]) + frames)
    client.import_car(tmp_path / "car", name="imported")
    assert files_in(client.get(client.share("imported").url, tmp_path)) == {"a": b"data"}


def test_bad_servers(client: Client, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "MAX_LISTING_BYTES", 5000)
    url, numbers = proxy.to(client.share("tree/pub").url), itertools.count()
    cases: dict[str, Callable[[bytes], bytes]] = {
        "the limit is": lambda _: b"\xff" * 100,
        "repeats": lambda _: encode_head(Head("a", next=encode_cursor("", "a"))),
        "too many": lambda _: encode_head(Head("a", next=encode_cursor("", str(next(numbers))))),
        "are needed": lambda _: encode_head(Head("a", 1 << 53)),
        "no safe path": lambda _: encode_head(Head("../a", entries=(Entry("../../b/", "folder"),))),
    }
    for message, proxy.alter in cases.items():
        with pytest.raises(errors.P2pfsError, match=message):
            client.get(url, tmp_path)
    assert os.listdir(tmp_path) == ["shared"]
    proxy.is_old = True
    with pytest.raises(errors.Unsupported, match="older"):
        client.get(url, tmp_path)


def test_cached_pages_count_as_memory(
    client: Client, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    url = proxy.to(client.share("tree/pub").url)
    head = Head("a", version="v", has_batches=True, entries=(Entry("x" * 9000, "symlink"),))
    proxy.alter = lambda _: encode_head(head)
    client.get(url, tmp_path / "a", update=True)
    monkeypatch.setattr(listing, "MAX_LISTING_BYTES", 5000)
    head = head._replace(entries=())
    with pytest.raises(errors.Refused, match="too many"):
        client.get(url, tmp_path / "a", update=True)


def test_a_server_cannot_have_a_private_file_copied(
    client: Client, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    put(client, "copied/own", b"public")
    target = client.get(url := proxy.to(client.share("copied/").url), tmp_path)
    (target / "own").write_bytes(b"secret")
    (target / "own").chmod(0o600)
    put(client, "copied/new", b"public")
    client.remove("copied/own")
    proxy.alter = lambda body: encode_head(Head("", 6, status="same")).ljust(len(body)) if b"public" in body else body
    with pytest.raises(errors.Corrupt):
        client.get(url, target, update=True)
    assert os.listdir(target) == ["own"]


def test_an_update_asks_for_no_digests_of_what_cannot_fit(client: Client, proxy: Proxy, tmp_path: Path) -> None:
    url = proxy.to(client.share("tree/pub").url)
    (tmp_path / "big").write_bytes(b"old")
    for head in (Head("a", 1 << 53), Head("a", entries=(Entry("big", "file", 1 << 53),))):
        proxy.alter = lambda _, head=head: encode_head(head)  # type: ignore[misc]
        assert client.get(url + "big", tmp_path, update=True, dry_run=True).changed == 1
        with pytest.raises(errors.NoSpace, match="are needed"):
            client.get(url + "big", tmp_path, update=True)


def test_command_line(client: Client, tmp_path: Path) -> None:
    share = client.share("s3://bucket/odd/")

    def check(code: int, text: str, *args: str) -> None:
        done = run(CLI, f"--node={tmp_path}/no-node", "--json", *args, cwd=tmp_path, timeout=60)
        assert (done.returncode, text in done.stderr) == (code, True), done.stderr
        assert not any(it in done.stdout + done.stderr for it in (share.url[-33:-1], "\x1b"))

    check(10, "4 left out", "get", share.url)
    assert (files_in(tmp_path), (tmp_path / "odd/marker").is_dir()) == ({"odd/a/b": b""}, True)
    check(2, "is a folder", "cat", share.url)
    check(2, "name the directory", "get", "--update", share.url)
    check(10, "4 left out", "get", "--update", share.url, "odd")
    check(9, "needs a complete download", "get", "--update", "--delete", "--force", share.url, "odd")
    check(3, "expired", "get", share.url[:-2])
    put(client, name := "http://127.0.0.1/share/notes", b"pin")
    assert client.get(name, tmp_path).read_bytes() == b"pin"
