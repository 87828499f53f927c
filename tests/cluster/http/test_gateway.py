"""Tests the IPFS gateway of a real node against the specifications and their public conformance suite.

The suite (ipfs/gateway-conformance) is in Go; its cases are replayed here on blocks of the same shapes:

| its tests | here |
|---|---|
| TestUnixFSDirectoryListing, TestGatewayCache | test_folders, test_file_headers |
| TestGatewaySymlink, TestGatewayJsonCbor | test_json_and_symlinks_are_served_verbatim |
| TestGatewayUnixFSFileRanges | test_ranges |
| TestGatewayIpfsUri* | test_file_names_are_escaped |
| TestUnixFSPBNodeFieldOrder, TestTrustlessRawPBNodeFieldOrder | test_blocks_with_their_fields_in_either_order |
| TestGatewayBlock*, TestTrustlessRaw* | test_blocks |
| TestTrustlessCar* | test_cars_*, test_range_skips_missing_blocks_and_gap_resets_connection |
| TestTar | test_a_tar, test_a_tar_stays_in_its_folder |
| TestCodecMismatchReturns406, TestPlainCodec, TestPathing, TestNativeDag | test_data |
| TestCors | test_invalid_requests_are_rejected |

Not supported: IPNS, DNSLink, subdomains, `_redirects`.
"""

import io
import socket
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlsplit

import pytest

from devtools.harness.cluster import Cluster, Node
from p2pfs.formats.ipld import unixfs
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CBOR, CID, JSON
from tests.cluster.http.gateway import ASCII, MULTIBLOCK, PIECES, TRICKY, FixtureTree, folder, pack, tree, unpack
from tests.cluster.http.http_client import HttpResponse, http_request
from tests.unit.formats.ipld.dags import file_node, node, raw
from tests.unit.formats.ipld.linked_blocks import block, dag_cbor, dag_json
from tests.unit.formats.ipld.linked_blocks import link as link_in_cbor

ABSENT = "QmYzfKSE55XCjD1MW128RfciAf2DViABhEiXfgVFMabSjN"
IMMUTABLE = "public, max-age=29030400, immutable"
RAW, CAR = "application/vnd.ipld.raw", "application/vnd.ipld.car"


class GatewayFixture(NamedTuple):
    """A node that has the fixture tree and allows anonymous reads."""

    node: Node
    url: str
    tree: FixtureTree

    def get(self, path: str, method: str = "GET", **headers: str) -> HttpResponse:
        return http_request(f"{self.url}{path}", method, **headers)

    def path(self, *names: str) -> str:
        """Return the gateway path of an entry in the fixture tree."""
        return "/".join((f"ipfs/{self.tree.root.cid}", *map(quote, names)))


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayFixture]:
    folder = tmp_path_factory.mktemp("gateway")
    with Cluster(folder, 1, gateway__listen="127.0.0.1:0", gateway__anonymous="read") as cluster:
        fixtures = tree()
        (folder / "in.car").write_bytes(pack(fixtures.root.cid, fixtures.blocks.values()))
        cluster[0].cli("import", "--name=a/tree", str(folder / "in.car"))
        yield GatewayFixture(cluster[0], cluster[0].json("token", "--role=read")[0]["url"], fixtures)


def test_file_headers(gateway: GatewayFixture) -> None:
    path, cid = gateway.path("subdir", "ascii.txt"), gateway.tree.cid("subdir", "ascii.txt")
    for method in ("GET", "HEAD"):
        response = gateway.get(path, method)
        assert (response.status, response.body) == (200, ASCII if method == "GET" else b"")
        assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
        assert response.headers["Content-Length"] == "31"
        assert response.headers["Etag"] == f'"{cid}"'
        assert response.headers["Cache-Control"] == IMMUTABLE
        assert response.headers["X-Ipfs-Path"] == f"/{path}"
        assert response.headers["X-Ipfs-Roots"] == f"{gateway.tree.root.cid},{gateway.tree.cid('subdir')},{cid}"
        assert response.headers["Access-Control-Allow-Origin"] == "*"
        assert response.headers["Content-Security-Policy"].startswith("sandbox")
        assert "allow-same-origin" not in response.headers["Content-Security-Policy"]
    for known in (f'"{cid}"', f'W/"{cid}"', f'"other", "{cid}"', "*"):
        assert gateway.get(path, If_None_Match=known).status == 304
    assert gateway.get(path, If_None_Match='"other"').status == 200


def test_ranges(gateway: GatewayFixture) -> None:
    path = gateway.path("ascii.txt")
    one = gateway.get(path, Range="bytes=6-16")
    assert (one.status, one.body, one.headers["Content-Range"]) == (206, ASCII[6:17], "bytes 6-16/31")
    assert gateway.get(path, Range="bytes=-5").body == ASCII[-5:]
    several = gateway.get(path, Range="bytes=6-16,0-4")
    assert several.status == 206
    assert several.headers["Content-Type"].startswith("multipart/byteranges; boundary=")
    for first, last in ((6, 16), (0, 4)):
        head = f"Content-Type: text/plain; charset=utf-8\r\nContent-Range: bytes {first}-{last}/31\r\n\r\n".encode()
        assert head + ASCII[first : last + 1] + b"\r\n--" in several.body
    assert len(several.body) == int(several.headers["Content-Length"])
    for wrong in ("bytes=31-", "bytes=5-2", "bytes=x", "bytes=" + "0-0," * 100):
        refused = gateway.get(path, Range=wrong)
        assert (refused.status, refused.headers["Content-Range"]) == (416, "bytes */31")
    assert gateway.get(path, Range="lines=1-2").status == 200
    assert gateway.get(path, Range="bytes=0-0", If_Range='"other"').status == 200
    assert gateway.get(path, Range="bytes=0-0", If_Range=f'"{gateway.tree.cid("ascii.txt")}"').status == 206


def test_folders(gateway: GatewayFixture) -> None:
    root = gateway.tree.root.cid
    moved = gateway.get(gateway.path("ą", "ę"))
    assert (moved.status, moved.headers["Location"]) == (301, f"/ipfs/{root}/%C4%85/%C4%99/")
    response = gateway.get(gateway.path("ą", "ę") + "/")
    page, cid = response.body.decode(), gateway.tree.cid("ą", "ę")
    assert response.status == 200
    assert response.headers["Cache-Control"] is None
    etag = response.headers["Etag"]
    assert etag.startswith('"DirIndex-')
    assert etag.endswith(f'_CID-{cid}"')
    for known in (etag, f"W/{etag}", f'W/"{cid}"'):
        assert gateway.get(gateway.path("ą", "ę") + "/", If_None_Match=known).status == 304
    here = f"/ipfs/{root}/%C4%85/%C4%99"
    for text in (
        "Index of",
        f'/ipfs/<a href="/ipfs/{root}">{root}</a>/<a href="/ipfs/{root}/%C4%85">ą</a>/<a href="{here}">ę</a>',
        f'<a href="{here}/..">..</a>',
        f'<a href="{here}/file-%C5%BA%C5%82.txt">file-źł.txt</a>',
        f'<a class="ipfs-hash" translate="no" href="/ipfs/{gateway.tree.cid("ą", "ę", "file-źł.txt")}'
        '?filename=file-%25C5%25BA%25C5%2582.txt">',
    ):
        assert text in page
    assert '">..</a>' not in gateway.get(gateway.path() + "/").body.decode()
    index = gateway.get(gateway.path("site") + "/")
    assert (index.status, index.body) == (200, b"<h1>a page</h1>")
    assert (index.headers["Etag"], index.headers["Cache-Control"]) == (f'"{gateway.tree.cid("site")}"', IMMUTABLE)
    assert index.headers["Content-Type"] == "text/html; charset=utf-8"


def test_a_large_folder_has_pages(gateway: GatewayFixture, tmp_path: Path) -> None:
    leaf = raw(b"x")
    wide = folder(**{f"{number:04}": leaf for number in range(2500)})
    (tmp_path / "wide.car").write_bytes(pack(wide.cid, (wide, leaf)))
    gateway.node.cli("import", str(tmp_path / "wide.car"))
    pages = [gateway.get(f"ipfs/{wide.cid}/?page={number}").body.decode() for number in (1, 2, 3)]
    assert [page.count("ipfs-hash") for page in pages] == [1000, 1000, 500]
    assert ">2499<" in pages[2]
    assert "next" not in pages[2]
    assert gateway.get(f"ipfs/{wide.cid}/?page=4").status == 404
    assert gateway.get(f"ipfs/{wide.cid}/?page=x").status == 400


def test_file_names_are_escaped(gateway: GatewayFixture) -> None:
    page = gateway.get(gateway.path("odd") + "/")
    assert b"&lt;b&gt;\\n&amp;.txt</a>" in page.body
    assert "script" not in page.headers["Content-Security-Policy"]
    for name in TRICKY:
        response = gateway.get(gateway.path("odd", name) + "?filename=" + quote(name))
        assert response.status == 200
        assert response.headers["Ipfs-Uri"] == f"ipfs://{gateway.tree.root.cid}/odd/{quote(name, safe='')}"
        assert response.headers["X-Ipfs-Path"] == (
            None if name != TRICKY[0] else f"/ipfs/{gateway.tree.root.cid}/odd/{name}"
        )
        assert f"filename*=UTF-8''{quote(name, safe='')}" in response.headers["Content-Disposition"]
    slashes = gateway.get(gateway.path() + "/odd%2F..%2Fsubdir/ascii%2Etxt")
    assert (slashes.body, slashes.headers["Ipfs-Uri"]) == (ASCII, f"ipfs://{gateway.tree.root.cid}/subdir/ascii.txt")


def test_blocks(gateway: GatewayFixture) -> None:
    path, cid = gateway.path("subdir", "ascii.txt"), gateway.tree.cid("subdir", "ascii.txt")
    by_header = gateway.get(path, Accept=RAW)
    for response in (gateway.get(path + "?format=raw"), by_header, gateway.get(path + "?format=raw", Accept=CAR)):
        assert (response.status, response.body) == (200, ASCII)
        assert response.headers["Content-Type"] == RAW
        assert response.headers["Etag"] == f'"{cid}.raw"'
        assert response.headers["Content-Disposition"] == f'attachment; filename="{cid}.bin"'
        assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert by_header.headers["Content-Location"] == f"/{path}?format=raw"
    assert 'filename="a b.bin"' in gateway.get(path + "?filename=a%20b.bin", Accept=RAW).headers["Content-Disposition"]
    subdir = gateway.tree.blocks[gateway.tree.cid("subdir").multihash].data
    assert gateway.get(gateway.path("subdir") + "?format=raw").body == subdir
    part = gateway.get(gateway.path("subdir") + "?format=raw", Range="bytes=6-16")
    assert (part.status, part.body, part.headers["Content-Range"]) == (206, subdir[6:17], f"bytes 6-16/{len(subdir)}")
    assert gateway.get("ipfs/bafkqaaa?format=raw").body == b""


@pytest.mark.parametrize(("names", "query", "wanted"), [
    (("subdir", "ascii.txt"), "", [(), ("subdir",), ("subdir", "ascii.txt")]),
    (("subdir",), "dag-scope=block", [(), ("subdir",)]),
    (("subdir",), "dag-scope=entity", [(), ("subdir",)]),
    (("subdir", "multiblock.txt"), "dag-scope=block", [(), ("subdir",), MULTIBLOCK]),
    (("subdir", "multiblock.txt"), "dag-scope=entity", [(), ("subdir",), MULTIBLOCK, *PIECES]),
    (("subdir",), "dag-scope=all", [(), ("subdir",), ("ascii.txt",), ("subdir", "hello.txt"), MULTIBLOCK, *PIECES]),
    (("subdir", "multiblock.txt"), "entity-bytes=512:*", [(), ("subdir",), MULTIBLOCK, *PIECES[2:]]),
    (("subdir", "multiblock.txt"), "entity-bytes=512:1023", [(), ("subdir",), MULTIBLOCK, *PIECES[2:4]]),
    (("subdir", "multiblock.txt"), "entity-bytes=512:-256", [(), ("subdir",), MULTIBLOCK, *PIECES[2:4]]),
    (("subdir", "multiblock.txt"), "entity-bytes=-5:*", [(), ("subdir",), MULTIBLOCK, *PIECES[3:]]),
    (("subdir", "multiblock.txt"), "entity-bytes=-9999:-3", [(), ("subdir",), MULTIBLOCK, *PIECES[:4]]),
    (("subdir", "multiblock.txt"), "entity-bytes=0:0", [(), ("subdir",), MULTIBLOCK, PIECES[0]]),
    (("subdir",), "entity-bytes=0:*", [(), ("subdir",)]),
])
def test_cars_have_the_blocks_of_their_scope(
    gateway: GatewayFixture, names: tuple[str, ...], query: str, wanted: list[tuple[str, ...] | Block]
) -> None:
    response = gateway.get(f"{gateway.path(*names)}?format=car&{query}")
    assert response.status == 200
    cids: list[CID] = [what.cid if isinstance(what, Block) else gateway.tree.cid(*what) for what in wanted]
    assert unpack(response.body) == cids
    assert response.headers["Content-Type"] == f"{CAR}; version=1; order=dfs; dups=n"
    assert response.headers["Content-Disposition"] == f'attachment; filename="{gateway.tree.cid(*names)}.car"'
    assert response.headers["Etag"].startswith('W/"')
    assert response.headers["Accept-Ranges"] == "none"


def test_cars_repeat_blocks_on_request(gateway: GatewayFixture) -> None:
    path, twice = gateway.path(), gateway.tree.cid("ascii.txt")
    for url, header, count in (
        (path, f"{CAR}; version=1; order=dfs; dups=y", 3), (path, f"{CAR}; order=unk", 1), (path, f"{CAR}; dups=n", 1),
        (f"{path}?format=car", f"{CAR}; dups=y", 3), (f"{path}?format=car&car-dups=n", f"{CAR}; dups=y", 1),
    ):
        response = gateway.get(url, Accept=header)
        assert f"dups={'y' if count > 1 else 'n'}" in response.headers["Content-Type"]
        assert unpack(response.body).count(twice) == count
    assert unpack(gateway.get("ipfs/bafkqaf3imvwgy3zaneqgc3janfxgy2lomvscay3jmqfa?format=car").body) == []


def test_range_skips_missing_blocks_and_gap_resets_connection(gateway: GatewayFixture, tmp_path: Path) -> None:
    pieces = [raw(bytes([number]) * 1024) for number in range(3)]
    file = file_node([(piece.cid, 1024) for piece in pieces])
    (tmp_path / "gap.car").write_bytes(pack(file.cid, (file, pieces[0], pieces[2])))
    assert gateway.node.cli("import", str(tmp_path / "gap.car"), check=False).returncode == 3
    path = f"ipfs/{file.cid}"
    assert unpack(gateway.get(f"{path}?format=car&entity-bytes=0:1000").body) == [file.cid, pieces[0].cid]
    assert unpack(gateway.get(f"{path}?format=car&entity-bytes=2200:*").body) == [file.cid, pieces[2].cid]
    assert gateway.get(path + "?filename=x.bin", Range="bytes=2048-").body == pieces[2].data
    for text, data in (("bytes=2048-", pieces[2].data), ("bytes=0-9", pieces[0].data[:10])):
        untyped = gateway.get(path, Range=text)
        assert (untyped.status, untyped.body, untyped.headers["Content-Type"]) == (206, data, None)
    for url in (f"{path}?filename=x.bin", f"{path}?format=car", f"{path}?format=tar"):
        with pytest.raises(OSError), socket.create_connection(urlsplit(gateway.url).netloc.split(":")) as connection:  # type: ignore[arg-type]  # noqa: PT011, PT012
            connection.settimeout(30)
            connection.sendall(f"GET /{url} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            while connection.recv(65536):
                pass


def test_a_range_does_not_need_the_first_block(gateway: GatewayFixture, tmp_path: Path) -> None:
    pieces = [raw(bytes([number]) * 5000) for number in (7, 8)]
    file = file_node([(piece.cid, 5000) for piece in pieces])
    (tmp_path / "tail.car").write_bytes(pack(file.cid, (file, pieces[1])))
    assert gateway.node.cli("import", str(tmp_path / "tail.car"), check=False).returncode == 3
    response = gateway.get(f"ipfs/{file.cid}", Range="bytes=5000-")
    assert (response.status, response.body) == (206, pieces[1].data)
    several = gateway.get(f"ipfs/{file.cid}", Range="bytes=5000-5001,-2")
    assert several.status == 206 and b"Content-Type" not in several.body


def test_malformed_file_fails_before_streaming(gateway: GatewayFixture, tmp_path: Path) -> None:
    leaf = raw(b"text")
    corrupt = node([(leaf.cid, b"", 4)], b"\x08\x02\x18\x09\x20\x04")
    root = folder(a=corrupt)
    (tmp_path / "lies.car").write_bytes(pack(root.cid, (root, corrupt, leaf)))
    gateway.node.cli("import", str(tmp_path / "lies.car"))
    for tail in ("", "?filename=x.bin", "?format=car&dag-scope=entity", "?format=tar"):
        refused = gateway.get(f"ipfs/{corrupt.cid}{tail}")
        assert (refused.status, b"declares a file size of 9 bytes" in refused.body) == (422, True), tail


def test_a_tar(gateway: GatewayFixture) -> None:
    response = gateway.get(f"{gateway.path()}?format=tar")
    assert (response.headers["Content-Type"], response.headers["Etag"]) == (
        "application/x-tar", f'W/"{gateway.tree.root.cid}.x-tar"'
    )
    with tarfile.open(fileobj=io.BytesIO(response.body)) as archive:
        file = archive.extractfile(f"{gateway.tree.root.cid}/ą/ę/file-źł.txt")
        assert file is not None
        assert file.read() == b"I am a txt file on path with utf8\n"
        assert archive.getmember(f"{gateway.tree.root.cid}/bar").linkname == "ascii.txt"
    named = gateway.get(f"{gateway.path('site')}?format=tar&filename=test{quote('тест')}.tar")
    assert named.headers["Content-Disposition"] == (
        "attachment; filename=\"test____.tar\"; filename*=UTF-8''test%D1%82%D0%B5%D1%81%D1%82.tar"
    )


@pytest.mark.parametrize(("folder_name", "name", "place"), [
    ("foo", "../foobar/file", "foobar/file"), ("foobar", "./file", "foobar/file"),
    ("x", "a/../../foobar//file", "foobar/file"),
    ("x", "../../file", None), ("x", "..", None), ("x", ".", None), ("x", "../x/../../file", None), ("x", "a\0b", None),
])
def test_a_tar_stays_in_its_folder(
    gateway: GatewayFixture, tmp_path: Path, folder_name: str, name: str, place: str | None
) -> None:
    leaf = raw(b"text")
    below = folder(**{name: leaf})
    root = folder(**{folder_name: below})
    (tmp_path / "in.car").write_bytes(pack(root.cid, (root, below, leaf)))
    gateway.node.cli("import", str(tmp_path / "in.car"))
    response = gateway.get(f"ipfs/{root.cid}?format=tar")
    if place is None:
        assert (response.status, b"relative UnixFS paths outside the root are not allowed" in response.body) == (
            422,
            True,
        )
        return
    with tarfile.open(fileobj=io.BytesIO(response.body)) as archive:
        assert archive.getmember(f"{root.cid}/{place}").size == 4


def test_tar_rejects_path_through_symlink(gateway: GatewayFixture, tmp_path: Path) -> None:
    link, leaf = node([], unixfs.encode_symlink(b"/etc")), raw(b"text")
    root = folder(**{"a": link, "a/passwd": leaf})
    (tmp_path / "in.car").write_bytes(pack(root.cid, (root, link, leaf)))
    gateway.node.cli("import", str(tmp_path / "in.car"))
    assert gateway.get(f"ipfs/{root.cid}?format=tar").status == 422


DAG_JSON, DAG_CBOR = "application/vnd.ipld.dag-json", "application/vnd.ipld.dag-cbor"


@pytest.fixture(scope="module")
def data(gateway: GatewayFixture, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Block]:
    """Import a document of each codec, and the blocks that the DAG-JSON and DAG-CBOR ones link to."""
    blocks = {"json": block(JSON, b'{"plain": 1}'), "cbor": block(CBOR, b"\xa0"), "large": dag_json("x" * 65536)}
    for name, make, refer in (
        ("dag-json", dag_json, lambda cid: {"/": str(cid)}), ("dag-cbor", dag_cbor, link_in_cbor),
    ):
        blocks[f"{name}-end"] = end = make({"hello": "this is not a <link>"})
        blocks[f"{name}-middle"] = middle = make({"bar": refer(end.cid)})
        blocks[name] = make({"foo": {"link": refer(middle.cid)}, "bytes": None})
    root = folder(**blocks)
    path = tmp_path_factory.mktemp("data") / "in.car"
    path.write_bytes(pack(root.cid, (root, *blocks.values())))
    gateway.node.cli("import", str(path))
    return blocks


@pytest.mark.parametrize(("name", "tail", "accept", "gives"), [
    ("dag-json", "?format=dag-cbor", "*/*", 406), ("dag-json", "", DAG_CBOR, 406), ("dag-cbor", "", DAG_JSON, 406),
    ("dag-cbor", "?format=dag-json", "*/*", 406), ("dag-cbor", "?format=json", "", 406),
    ("json", "", "*/*", "application/json"), ("json", "?format=json", "*/*", "application/json"),
    ("cbor", "", "*/*", "application/cbor"), ("cbor", "", "application/cbor", "application/cbor"),
    ("dag-json", "", "*/*", DAG_JSON), ("dag-json", "/", "*/*", DAG_JSON),
    ("dag-json", "?format=dag-json", "", DAG_JSON), ("dag-json", "", DAG_JSON, DAG_JSON),
    ("dag-json", "?format=json", "", "application/json"), ("dag-json", "", "application/json", "application/json"),
    ("dag-cbor", "", "*/*", DAG_CBOR), ("dag-cbor", "", DAG_CBOR, DAG_CBOR),
    ("dag-cbor", "?format=cbor", "", "application/cbor"), ("dag-cbor", "?format=raw", "", RAW),
    ("dag-cbor", "?download=true", "text/html", DAG_CBOR),
    ("dag-json", "/foo", "*/*", 501), ("dag-json", "/foo?format=car", "*/*", 501), ("dag-cbor", "/foo", DAG_CBOR, 501),
    ("dag-json", "/foo/none", "*/*", 404), ("dag-cbor", "/foo/none", "*/*", 404),
])
def test_data(
    gateway: GatewayFixture, data: dict[str, Block], name: str, tail: str, accept: str, gives: int | str
) -> None:
    document = data[name]
    response = gateway.get(f"ipfs/{document.cid}{tail}", Accept=accept)
    if isinstance(gives, int):
        assert response.status == gives
        return
    assert (response.status, response.headers["Content-Type"], response.body) == (200, gives, document.data)
    assert response.headers["Cache-Control"] == IMMUTABLE
    kind = "inline" if "json" in gives else "attachment"
    assert response.headers["Content-Disposition"].startswith(f'{kind}; filename="{document.cid}.')


def test_dag_traversal_and_html_view(gateway: GatewayFixture, data: dict[str, Block]) -> None:
    for name in ("dag-json", "dag-cbor"):
        assert gateway.get(f"ipfs/{data[name].cid}/foo/link/bar").body == data[f"{name}-end"].data
        assert gateway.get(f"ipfs/{data[name].cid}/", Range="bytes=2-4").body == data[name].data[2:5]
        page = gateway.get(f"ipfs/{data[name].cid}/", Accept="text/html,*/*;q=0.8")
        assert (page.status, page.headers["Content-Type"]) == (200, "text/html; charset=utf-8")
        assert page.headers["Etag"].startswith('"DagIndex-')
        assert page.headers["Content-Disposition"] is page.headers["Cache-Control"] is None
        assert f'<a href="/ipfs/{data[f"{name}-middle"].cid}">'.encode() in page.body
        assert b"</html>" in page.body
        text = gateway.get(f"ipfs/{data[f'{name}-end'].cid}", Accept="text/html").body
        assert b'"hello": "this is not a &lt;link&gt;"' in text
    assert gateway.get(f"ipfs/{data['large'].cid}", Accept="text/html").headers["Content-Type"] == DAG_JSON


def test_blocks_with_their_fields_in_either_order(gateway: GatewayFixture, tmp_path: Path) -> None:
    leaf = raw(b"hello\n")
    links = "{}0a24015512205891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03{}68656c6c6f2e7478741806"
    plain, shard = links.format("1233", "1209"), links.format("1235", "120b4446")
    fields = f"0a250805121c80{'00' * 27}2822308002"
    roots = [
        Block(CID.parse(cid), bytes.fromhex(text)) for cid, text in (  # IPIP-0550
            ("bafybeigqvyloizmfcdy6scaxnyltftzptaruqa3hnnplfzsbf4sqteiwlm", f"0a020801{plain}"),
            ("bafybeigdcg7pksx2zk5336vrfsktjodlr4rbfz37qr3koc5xboxe5ekv24", f"{plain}0a020801"),
            ("bafybeicwgy2rlqmqqu3yy2tqvm2wbgdvy3snu4sbbv4wqpvpnoplpzxz74", f"{fields}{shard}"),
            ("bafybeicjwkfslu7gwyywffvqgse5kiibojtktxcdqhgv7ldj5fjdacuceq", f"{shard}{fields}"),
        )
    ]
    both = folder(**{str(number): root for number, root in enumerate(roots)})
    (tmp_path / "in.car").write_bytes(pack(both.cid, (both, *roots, leaf)))
    gateway.node.cli("import", str(tmp_path / "in.car"))
    for root in roots:
        assert gateway.get(f"ipfs/{root.cid}/hello.txt").body == leaf.data
        assert gateway.get(f"ipfs/{root.cid}", Accept=RAW).body == root.data


def test_json_and_symlinks_are_served_verbatim(gateway: GatewayFixture) -> None:
    cid = gateway.tree.cid("ą", "ę", "t.json")
    for response in gateway.get(f"ipfs/{cid}"), gateway.get(f"ipfs/{cid}", Accept="application/json, text/plain, */*"):
        assert response.headers["Content-Type"] == "application/json"
        assert response.body == b'{"test": "i am a plain json file"}\n'
    assert gateway.get(gateway.path("bar")).body == b"ascii.txt"


def test_pins_by_name(gateway: GatewayFixture) -> None:
    response = gateway.get("pins/a/tree/subdir/ascii.txt")
    assert (response.body, response.headers["Cache-Control"]) == (ASCII, "no-cache")
    assert gateway.get("pins/a/tree/subdir/ascii.txt", If_None_Match=response.headers["Etag"]).status == 304
    moved = gateway.get("pins/a/tree")
    assert (moved.status, moved.headers["Location"]) == (302, "/pins/a/tree/")
    assert b'href="/pins/a/tree/subdir/"' in gateway.get("pins/a/tree/").body
    assert gateway.get("pins/other").status == 404


def test_invalid_requests_are_rejected(gateway: GatewayFixture) -> None:
    root = gateway.path()
    for path, status in (
        ("ipfs/", 400), ("ipfs/nothing", 400), (f"{root}/../..", 400),
        (f"{root}/none", 404), (f"{root}/ascii.txt/x", 404),
        (f"{root}?format=xyz", 400), (f"{root}/?page=1{'0' * 5000}", 400), (f"{root}/?page={'0' * 5000}1", 400),
        (f"{root}?format=car&dag-scope=x", 400), (f"{root}?format=car&car-version=2", 400),
        (f"{root}/subdir/multiblock.txt?format=car&entity-bytes=5:2", 400),
        (f"{root}/subdir/multiblock.txt?format=car&entity-bytes=9999:*", 400),
        (f"ipfs/{ABSENT}", 404), (f"ipfs/{ABSENT}?format=raw", 404), (f"ipfs/{ABSENT}?format=car", 404),
    ):
        for method in ("GET", "HEAD"):
            refused = gateway.get(path, method)
            assert refused.status == status, path
            assert refused.headers["Access-Control-Allow-Origin"] == "*"
    assert gateway.get(f"{root}/{'x' * 9000}").status == 414
    page = gateway.get(f"{root}/<script>", Accept="text/html,*/*;q=0.8")
    assert (page.status, page.headers["Content-Type"]) == (404, "text/html; charset=utf-8")
    assert b"<script>" not in page.body
    assert gateway.get(f"ipfs/{ABSENT}", "HEAD", Cache_Control="only-if-cached").status == 412
    assert gateway.get(root, Service_Worker="script").status == 400
    assert gateway.get(root, "POST").status == 405
    assert gateway.get(root, "OPTIONS").headers["Access-Control-Allow-Methods"] == "GET, HEAD, OPTIONS"
