"""Tests share links on real nodes: what they open, what they do not, and what ends them."""

import calendar
import io
import json
import re
import secrets
import signal
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from p2pfs import Client, errors
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.files.entry_sources import decode_cursor, encode_cursor
from p2pfs.gateway.share.folders import ROWS_PER_PAGE
from p2pfs.ledger.rows import Row, RowKey, Txn
from p2pfs.shares import share_links
from tests.cluster import buckets
from tests.cluster.http.http_client import http_request as get
from tests.cluster.http.share_fixtures import ODD, archived, put

HIDDEN = b"not shared"
OPTIONS: dict[str, Any] = {"gateway__listen": "127.0.0.1:0", "log__level": "debug"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Has the same tree as a stored directory, as pin names and in a bucket."""
    folder = tmp_path_factory.mktemp("share")
    files = {"pub/a.txt": b"0123456789", f"pub/sub/{ODD}": b"odd", "pub2/x": HIDDEN, "pub.txt": HIDDEN, "x": HIDDEN}
    with buckets.serving(folder, **OPTIONS) as cluster, Client(cluster[0].control) as client:
        buckets.boto(cluster[0]).create_bucket(Bucket="bucket")
        for name, data in files.items():
            (folder / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / "tree" / name).write_bytes(data)
            put(client, f"names/{name}", data)
            put(client, f"s3://bucket/{name}", data)
        (folder / "tree/pub/link").symlink_to("../x")
        client.store(folder / "tree")
        yield cluster[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control) as client:
        yield client


def zipped(url: str) -> dict[str, bytes]:
    response = get(f"{url}?zip")
    assert int(response.headers["Content-Length"]) == len(response.body)
    assert not re.search(rb"baf[a-z2-7]{20}", response.body + bytes(response.headers))
    with zipfile.ZipFile(io.BytesIO(response.body)) as archive:
        assert all(abs(calendar.timegm(it.date_time) - time.time()) < 3600 for it in archive.filelist)
        return {name: archive.read(name) for name in archive.namelist()}


def row_of(node: Node, id: str) -> Row:
    return next(row for row in buckets.rows(node, share_links.KIND) if row.row_key.key == id)


def write_row(node: Node, row_key: RowKey, value: str | None) -> None:
    with NodeClient(str(node.control)) as gateway:
        gateway.ledger.change(Txn(((row_key, value),)))


@pytest.mark.parametrize("root", ["tree", "names", "s3://bucket"])
def test_a_folder_link_opens_that_folder_and_nothing_else(client: Client, root: str) -> None:
    share = client.share(f"{root}/pub")
    assert (share.ref, share.type) == (f"{root}/pub/", "folder")
    url = share.url
    page = get(url, Sec_Fetch_Site="cross-site", Authorization="Basic of a proxy").body.decode()
    assert re.findall(r'<li><a href="([^"]*)"', page) == ["./sub/", "./a.txt"]
    assert "bafk" not in page
    inner = get(f"{url}sub/").body.decode()
    assert "<b>" not in inner
    assert get(url + "sub/" + re.findall(r'<li><a href="./([^"]*)"', inner)[0]).body == b"odd"
    assert get(f"{url}sub?archive").headers["Location"] == "./sub/?archive"
    assert archived(url) == {"a.txt": b"0123456789", ODD: b"odd"}
    assert zipped(url) == {"pub/": b"", "pub/a.txt": b"0123456789", "pub/sub/": b"", "pub/sub/_b_ é#_%.txt": b"odd"}
    assert ("<p>2 files, 13 B" in page, "not in the zip: 1" in page) == (True, root == "tree")
    outside = ("../x", "%2e%2e/x", "..%2Fx", "sub/../../x", "sub%2F", "link", "link/", "x", "a.txt/", "%ff", "%00")
    for path in (*(url + it for it in (*outside, str(client.stat("tree").cid))), url[:-1] + "2/x", url[:-1] + ".txt"):
        response = get(path)
        assert response.status == 404, path
        assert not re.search(rb"baf|tree|names|bucket", response.body)
    assert get(f"{url}a.txt", "PUT", b"new").status == 405
    secret = share.path.split("/")[2]
    assert get(url.replace(share.path, "/api/v1/status"), Authorization=f"Bearer {secret}").status == 401


@pytest.mark.parametrize("root", ["tree", "names", "s3://bucket"])
def test_a_file_link_is_sandboxed_private_and_has_ranges(client: Client, root: str) -> None:
    url = client.share(f"{root}/pub/a.txt").url
    whole = get(f"{url}?utm_source=mail")
    assert (whole.body, whole.headers["Content-Disposition"]) == (b"0123456789", 'inline; filename="a.txt"')
    assert whole.headers["Content-Security-Policy"].startswith("sandbox ")
    assert (whole.headers["Cache-Control"], whole.headers["Referrer-Policy"]) == ("private, no-store", "no-referrer")
    assert not re.search("baf|Set-Cookie|Access-Control", str(whole.headers))
    assert get(url, Range="bytes=2-4", If_Range=whole.headers["Etag"])[::2] == (206, b"234")
    assert get(url, If_None_Match=whole.headers["Etag"]).status == 304
    assert get(f"{url}?download").headers["Content-Disposition"].startswith("attachment")
    assert [get(url.replace("a.txt", path)).status for path in ("", "sub/", "a.txt/x", "../x")] == [200, 404, 404, 404]


def test_only_media_keeps_its_origin_and_runs_no_scripts(node: Node, client: Client) -> None:
    s3, url = buckets.boto(node), client.share("s3://bucket").url + "media"
    media = ("video/mp4", "Audio/X-WAV", 'video/webm; codecs="vp8, opus"')
    for kind in (*media, "text/html", "video/x+xml", "video/mp4,text/html", 'video/mp4;a="b",text/html;c="d"'):
        s3.put_object(Bucket="bucket", Key="media", Body=b"x", ContentType=kind)
        first, *allowed = get(url).headers["Content-Security-Policy"].split()
        assert first == "sandbox"
        assert ("allow-same-origin" in allowed) == ("allow-scripts" not in allowed) == (kind in media), kind
    assert "Content-Security-Policy" not in get(url, If_None_Match="*").headers


def test_a_zip_has_large_empty_and_decrypted_files(node: Node, client: Client) -> None:
    s3, files = buckets.boto(node), {"large": secrets.token_bytes(2_500_000), "small": b"x", "empty": b""}
    for name, data in files.items():
        s3.put_object(Bucket="bucket", Key=f"plain/{name}", Body=data)
        s3.put_object(Bucket="bucket", Key=f"sse/{name}", Body=data, ServerSideEncryption="AES256")
    for top in ("plain/", "sse/"):
        assert zipped(client.share(f"s3://bucket/{top}").url) == {top: b""} | {top + it: files[it] for it in files}


@pytest.mark.parametrize("public", ["", pytest.param("https://share.example.org", marks=pytest.mark.slow)])
def test_a_port_and_an_address_for_links_alone(tmp_path: Path, public: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    cluster = Cluster(tmp_path, 1, gateway__share_listen=address, gateway__share_url=public, **OPTIONS)
    with cluster, Client(cluster[0].control) as client:
        cid, admin = put(client, "file", b"data").cid, client.token(role="admin", expires_s=600)
        port, bearer = f"http://{address}", f"Bearer {admin.token}"
        done = cluster[0].cli("share", "file")
        (share,) = json.loads(get(f"{admin.url}api/v1/shares", Authorization=bearer).body)
        assert done.stdout.strip() == share["url"] == (public or port) + share["path"]
        assert ("share_listen" in done.stderr) == (not public)
        assert not any(cluster[0].cli(flag, "share", "file").stderr for flag in ("--quiet", "--json"))
        assert get(port + share["path"]).body == get(admin.url + share["path"][1:]).body == b"data"
        for path in ("", "login", "metrics", "healthz", "api/v1/status", f"ipfs/{cid}", "share/../metrics"):
            assert get(f"{port}/{path}", Authorization=bearer).status == 404, path


def test_a_link_follows_its_name_but_not_a_cid_and_ends_with_the_file(client: Client, tmp_path: Path) -> None:
    first = put(client, "report", b"first")
    by_name, by_cid = client.share("report"), client.share(first.cid)
    by_date = client.share("report@2200-01-01T00:00Z")
    put(client, "report", b"second")
    assert get(by_date.url).body == b"first"
    assert (get(by_name.url).body, get(by_cid.url).body, by_cid.follows) == (b"second", b"first", False)
    (tmp_path / "inside").write_bytes(HIDDEN)
    client.store(tmp_path, name="report")
    assert get(by_name.url).status == get(by_name.url.replace("report", "")).status == 404
    client.remove("report")
    assert get(by_cid.url).status == 404


def test_names_stored_later_do_not_widen_a_link(client: Client, tmp_path: Path) -> None:
    (tmp_path / "down").mkdir()
    for name in ("later", "both"):
        (tmp_path / "down" / name).write_bytes(HIDDEN)
    client.store(tmp_path, name="up")
    client.remove("up")
    put(client, "up/down/a", b"a")
    put(client, "up/down/both", b"another content")
    url = client.share("up/down").url
    client.restore("up")
    assert get(f"{url}both").status == 404
    assert get(f"{url}later").status == 404
    assert b"later" not in get(url).body
    assert archived(url) == {"a": b"a"}


def test_pages_of_a_bucket_do_not_reveal_or_leave_the_folder(node: Node, client: Client) -> None:
    content = next(it for it in buckets.rows(node, "object", "bucket") if it.row_key.key == "pub/a.txt").value
    names = [f"{number:03}" for number in range(ROWS_PER_PAGE + 1)]
    with NodeClient(str(node.control)) as gateway:
        gateway.ledger.change(Txn(tuple((RowKey("object", "bucket", f"private/many/{it}"), content) for it in names)))
    url = client.share("s3://bucket/private/many/").url
    first = get(url).body.decode()
    (query,) = re.findall(r'rel="next" href="([^"]*)"', first)
    assert "private" not in decode_cursor(parse_qs(query[1:])["after"][0])[1]
    assert re.findall(r'<li><a href="./([^"]*)"', first + get(url + query).body.decode()) == names
    assert b"a.txt" not in get(f"{url}?after={encode_cursor('', 'pub/')}").body


def test_objects_keep_their_type_and_encrypted_ones_are_not_shared(node: Node, client: Client) -> None:
    s3 = buckets.boto(node)
    s3.put_object(Bucket="bucket", Key="typed/", Body=b"")
    s3.put_object(Bucket="bucket", Key="typed/picture", Body=b"x", ContentType="image/png")
    value = json.loads(next(it for it in buckets.rows(node, "object", "bucket") if "picture" in it[0].key).value or "")
    write_row(node, RowKey("object", "bucket", "typed/sealed"), json.dumps(value | {"seal": {"size": 1}}))
    url = client.share("s3://bucket/typed/").url
    assert re.findall(r'<li><a href="([^"]*)"', get(url).body.decode()) == ["./picture"]
    assert (get(f"{url}picture").headers["Content-Type"], get(f"{url}sealed").status) == ("image/png", 404)
    assert zipped(url) == {"typed/": b"", "typed/picture": b"x"}
    with pytest.raises(errors.UsageError, match="encrypted"):
        client.share("s3://bucket/typed/sealed")


def test_a_link_does_not_open_a_later_bucket_of_the_same_name(node: Node, client: Client) -> None:
    s3 = buckets.boto(node)
    s3.create_bucket(Bucket="again")
    url = client.share("s3://again").url
    assert get(url).status == 200
    s3.delete_bucket(Bucket="again")
    s3.create_bucket(Bucket="again")
    assert get(url).status == 404


@pytest.mark.parametrize(("ref", "seconds", "error"), [
    ("s3://", 60, errors.UsageError), ("/", 60, errors.UsageError), ("tree/pub/link", 60, errors.UsageError),
    ("tree", 59, errors.UsageError), ("tree", 1e9, errors.UsageError), ("names/pu", 60, errors.NotFound),
    ("s3://bucket/pu", 60, errors.NotFound), ("s3://none", 60, errors.NotFound),
])
def test_refusals(client: Client, ref: str, seconds: float, error: type[Exception]) -> None:
    with pytest.raises(error):
        client.share(ref, expires_s=seconds)


def test_a_revoked_link_stays_revoked_when_its_row_returns(node: Node) -> None:
    url = node.cli("share", "--expires=1h", "tree/pub/a.txt").stdout.strip()
    (listed,) = (it for it in node.json("share", "ls") if it["url"] == url)
    row = row_of(node, listed["id"])
    assert get(url).status == 200
    node.cli("share", "revoke", url)
    assert get(url).status == 404
    write_row(node, row.row_key, row.value)
    assert get(url).status == 404
    assert url not in node.cli("share", "ls").stdout


def test_expired_altered_and_unknown_rows_open_nothing(node: Node, client: Client) -> None:
    share = client.share("tree/pub/a.txt")
    row = row_of(node, share.id)
    assert get(share.url.replace(share.path.split("/")[2], share.id + "a" * 32)).status == 404

    def listed_after(**fields: Any) -> list[str]:
        write_row(node, row.row_key, json.dumps(json.loads(row.value or "") | fields))
        assert get(share.url).status == 404
        return [it.url for it in client.shares() if it.id == share.id]

    assert get(listed_after(expires=share.expires + 1)[0]).status == 200
    assert listed_after(expires=int(share.created)) == listed_after(password="of a newer version") == []


def test_the_api_by_role_and_issuer(client: Client) -> None:
    read, store, other, admin = (client.token(role=it, expires_s=600) for it in ("read", "store", "store", "admin"))

    def call(token: Any, method: str, path: str = "", **body: Any) -> tuple[int, Any]:
        response = get(
            f"{token.url}api/v1/shares{path}", method, json.dumps(body).encode() if body else None,
            Authorization=f"Bearer {token.token}", Content_Type="application/json",
        )
        return response.status, json.loads(response.body)

    assert call(read, "POST", ref="tree")[0] == call(read, "GET")[0] == 403
    status, made = call(store, "POST", ref="tree/x")
    assert (status, made["expires"], made["issuer"]) == (201, store.expires, store.id)
    assert call(admin, "POST", ref="tree/x")[1]["expires"] > admin.expires
    assert (call(store, "GET")[1], call(other, "GET")[1]) == ([made], [])
    assert made in call(admin, "GET")[1]
    assert made["url"] in [it.url for it in client.shares()]
    assert call(other, "DELETE", f"/{made['id']}")[0] == 404
    assert call(store, "DELETE", f"/{made['id']}?dry_run=true") == (200, {"share": made, "is_permanent": True})
    assert get(made["url"]).status == 200
    client.revoke(store.id)
    assert get(made["url"]).status == 404


def test_logs_and_metrics_have_no_secret(node: Node, client: Client) -> None:
    share = client.share("tree/pub/a.txt")
    get(share.url)
    wait_until(lambda: f"/share/{share.id}" in node.log(), 30, "the request in the log")
    metrics = get(share.url.replace(share.path, "/metrics")).body.decode()
    assert share.path.split("/")[2][32:] not in node.log() + metrics


@pytest.mark.slow
def test_other_nodes_no_majority_and_a_new_secret(tmp_path: Path) -> None:
    old, new, secret_file = secrets.token_hex(32), secrets.token_hex(32), tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text(old)
    cluster = Cluster(tmp_path, 3, cluster__secret="", cluster__secret_file=str(secret_file), **OPTIONS)
    with cluster, Client(cluster[0].control) as client, Client(cluster[1].control) as other:
        put(client, "file", b"data")
        kept, revoked, late = (client.share("file") for _ in range(3))
        there = other.token(role="read", expires_s=600).url.rstrip("/")
        assert get(there + revoked.path).body == b"data"
        client.revoke_share(revoked.id)
        assert get(there + revoked.path).status == 404

        def all_vote() -> bool:
            ledger = client.status().ledger
            return ledger is not None and [it.role in ("leader", "voter") for it in ledger.nodes] == [True] * 3

        wait_until(all_vote, 60, "three voters")  # the only voter would remain a majority
        for node in cluster.nodes[1:]:
            node.kill()
        wait_until(lambda: get(kept.url).status == 503, 60, "no majority")
        with pytest.raises(errors.Unready, match="is revoked on the nodes that answer"):
            client.revoke_share(late.id)
        for node in cluster.nodes[1:]:
            node.start()
        wait_until(lambda: get(kept.url).status == 200, 60, "a majority")
        assert get(late.url).status == 404

        for lines in ((old, new), (new, old), (new,)):
            assert get(kept.url).status == 200
            secret_file.write_text("\n".join(lines))
            for node in cluster:
                before = (node.data_dir / "tls/ca.pem").read_text()
                node.signal(signal.SIGHUP)
                wait_until(lambda it=node, pem=before: (it.data_dir / "tls/ca.pem").read_text() != pem, 30, "a reload")  # type: ignore[misc]
        wait_until(lambda: get(kept.url).status == 404, 60, "the end of the link")


def test_no_listing_or_archive_of_a_folder_falls_back_to_an_older_version(tmp_path: Path) -> None:
    with buckets.serving(tmp_path, gateway__listen="127.0.0.1:0") as cluster, Client(cluster[0].control) as client:
        (tmp_path / "tree").mkdir()
        (tmp_path / "tree/other").write_bytes(b"other")
        client.store(tmp_path / "tree", name="docs/tree")
        client.store([b"unredacted"], name="docs/report")
        redacted = client.store([b"redacted"], name="docs/report")
        url = client.share("docs/").url
        assert "redacted" in str(archived(url))
        client.remove(redacted.cid)
        assert "report" not in str(archived(url)) + get(url).body.decode()
        zipped = zipfile.ZipFile(io.BytesIO(get(url + "?zip").body))
        assert zipped.namelist() == ["docs/", "docs/tree/", "docs/tree/other"]
        assert [path.name for path in client.get(url, tmp_path / "copy").iterdir()] == ["tree"]
