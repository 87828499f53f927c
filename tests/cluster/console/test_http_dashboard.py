"""Tests the console without a browser: static files, endpoints, permissions and tar uploads of directories."""

import html
import io
import json
import re
import socket
import tarfile
import time
from collections.abc import Iterator
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

from devtools.harness.cluster import Cluster, wait_until
from p2pfs import Client
from p2pfs.formats.placement import SHARDS
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.web.console_pages import FOLDER, PAGES, console_address
from p2pfs.health.console_verbs import CLUSTER_TRAFFIC
from p2pfs.repair.audit.audit_counts import HEALTHY, UNKNOWN
from tests.cluster.http.api_client import Api
from tests.cluster.http.http_client import http_request

MAX_BYTES = 150 * 1024
"""The limit for the transfer size of all pages together."""


class Dashboard(Api):
    """A client for the paths that one node's dashboard page requests."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster[0])
        self.url = self.url.removesuffix("api/v1/")
        self.cluster = cluster

    def events(self, role: str = "read") -> Iterator[tuple[str, object]]:
        request = Request(f"{self.url}events", headers={"Authorization": f"Bearer {self.tokens[role]}"})
        with urlopen(request, timeout=30) as stream:
            assert stream.headers["Content-Type"].startswith("text/event-stream")
            name = ""
            for line in stream:
                field, _, value = line.decode().rstrip("\n").partition(": ")
                if field == "event":
                    name = value
                elif field == "data":
                    yield name, json.loads(value)

    def first(self, names: set[str]) -> dict[str, object]:
        values: dict[str, object] = {}
        for name, value in self.events():
            values.setdefault(name, value)
            if names <= values.keys():
                break
        return values


@pytest.fixture(scope="module")
def dashboard(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dashboard]:
    with Cluster(tmp_path_factory.mktemp("dashboard"), 2, gateway__listen="127.0.0.1:0") as cluster:
        yield Dashboard(cluster)


def test_assets_are_small_and_self_contained(dashboard: Dashboard) -> None:
    page = dashboard.request("GET", "")
    policy = page.headers["Content-Security-Policy"]
    assert page.status == 200 and "default-src 'self'" in policy and "unsafe" not in policy
    text, total = page.body.decode(), len(page.body)
    assert 'data-may="read store administer login"' in text
    assert not re.search(r"<script>|<style|\son\w+=|\sstyle=", text)  # the CSP would block them
    names = {str(path.relative_to(FOLDER)) for path in FOLDER.rglob("*.*") if path.suffix not in (".html", ".txt")}
    assert set(re.findall(r"/pages/([\w./]+)", text)) <= names
    for name in names:
        response = dashboard.request("GET", f"pages/{name}", **{"Accept-Encoding": "gzip"})
        assert response.status == 200
        total += len(response.body)
        again = dashboard.request("GET", f"pages/{name}", **{
            "Accept-Encoding": "gzip", "If-None-Match": response.headers["ETag"],
        })
        assert (again.status, again.body) == (304, b"")
        source = (FOLDER / name).read_text()
        assert set(re.findall(r"https?://[\w.]+", source)) <= {"http://www.w3.org"}  # SVG namespace, never fetched
        assert name.startswith("vendor/") or "innerhtml" not in source.lower()
    assert total < MAX_BYTES


def test_unauthenticated_user_gets_login_hint(dashboard: Dashboard) -> None:
    refused = {"": 401, "events": 401, "nothing": 404, "pages/index.html": 404}
    assert {path: http_request(dashboard.url + path).status for path in refused} == refused
    assert b"p2pfs-cli web" in http_request(dashboard.url).body
    assert b'data-may="read login"' in dashboard.request("GET", "", role="read").body
    assert dashboard.request("PUT", "api/v1/content?path=x/", b"", role="read").status == 403


def test_each_page_has_an_address_that_a_login_returns_to(dashboard: Dashboard) -> None:
    assert tuple(re.findall(r"^  (\w+): \{ title", (FOLDER / "router.js").read_text(), re.MULTILINE)) == PAGES
    for address in (*PAGES, "buckets/my.photos", "files?path=s3://b/%C3%84+x/&file=%22"):
        assert b'id="console"' in dashboard.request("GET", address).body
        form = http_request(dashboard.url + address)
        assert form.status == 401 and f'name="next" value="/{html.escape(address)}"' in form.body.decode()
        assert console_address(f"/{address}") == f"/{address}"


@pytest.mark.parametrize("address", ["", "//host", "http://host/files", "/\\host", "/api/", "/files?\n", "/filesx"])
def test_a_login_leads_only_to_the_console(address: str) -> None:
    assert console_address(address) == "/"


def test_events_report_peers_and_traffic(dashboard: Dashboard) -> None:
    with Client(dashboard.cluster[1].control) as client:
        client.store(io.BytesIO(b"seen by all" * 1000), name="seen")
        assert b"".join(client.read("seen")) == b"seen by all" * 1000

    def shards() -> str:
        return str(dashboard.first({"shards"})["shards"])

    wait_until(lambda: HEALTHY in shards() and UNKNOWN not in shards(), 60, "both nodes count their shards")
    found = dashboard.first({"status", "peers", "shards", "traffic"})
    assert set(found["traffic"]) == {"steps", "http", "step_s"}, "the charts take these by name"
    assert len(str(found["shards"])) == SHARDS
    assert {row["name"] for row in found["peers"]} == {"node-a", "node-b"}  # type: ignore[attr-defined]
    assert all(row["free"] > 0 for row in found["peers"])  # type: ignore[attr-defined]
    node = NodeClient(str(dashboard.node.control))
    hour = wait_until(
        lambda: [step for step in node.transport.call(CLUSTER_TRAFFIC, None).samples() if step.read_bytes], 60,
        "a step is noted"
    )
    assert hour[0].requests and hour[0].reads and sum(
        step.stored_bytes for step in node.transport.call(CLUSTER_TRAFFIC, None).samples()
    ) >= 11_000


def test_placement_names_the_holders(dashboard: Dashboard) -> None:
    with Client(dashboard.node.control) as client:
        stored = client.store(io.BytesIO(b"one"), name="placed")
    summary = dashboard.json("GET", f"api/v1/placement?ref={stored.cid}")
    assert (summary["holders"], summary["totals"]["blocks"]) == ({"node-a": 1, "node-b": 1}, 1)
    assert dashboard.request("GET", "api/v1/placement").status == 400


def tar(*entries: tuple[str, bytes | None]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as file:
        for name, data in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.size = (tarfile.DIRTYPE, 0) if data is None else (tarfile.REGTYPE, len(data))
            file.addfile(entry, io.BytesIO(data or b""))
    return buffer.getvalue()


def test_tar_upload_is_atomic(dashboard: Dashboard) -> None:
    large = bytes(range(256)) * 1000
    body = tar(("a.txt", b"a"), ("deep/er/large", large), ("deep/er", None), ("deep/x", b""), ("empty", None))
    stored = dashboard.json("PUT", "api/v1/content?path=folder/", body, status=201, Origin=dashboard.url[:-1])
    with Client(dashboard.node.control) as client:
        assert {entry.name for entry in client.ls("folder")} == {"a.txt", "deep", "empty"}
        assert b"".join(client.read("folder/deep/er/large")) == large
        assert [pin.name for pin in client.pins() if str(pin.cid) == stored["cid"]] == ["folder"]
        for bad in (tar(("../out", b"")), tar(("a/" * 513, None)), b"no tar" * 200, body[:200_000]):
            assert dashboard.request("PUT", "api/v1/content?path=bad/", bad).status == 400
        # The sender disconnects after a complete entry, which a tar reader would take for the end of the archive.
        address = urlsplit(dashboard.url)
        with socket.create_connection((str(address.hostname), address.port or 0)) as sock:
            head = f"PUT /api/v1/content?path=bad/ HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n"
            sock.sendall(f"{head}Authorization: Bearer {dashboard.tokens['store']}\r\n\r\n".encode() + body[:1024])
            sock.shutdown(socket.SHUT_WR)
            while sock.recv(4096):  # until the server closes the connection
                pass
        assert dashboard.request("PUT", "api/v1/content?path=good/", tar(("x", b"x"))).status == 201
        assert "bad" not in {pin.name for pin in client.pins()}


def test_event_stream_does_not_delay_shutdown(dashboard: Dashboard) -> None:
    events = dashboard.events()
    next(events)
    begin = time.monotonic()
    assert dashboard.node.stop() == 0
    assert time.monotonic() - begin < 30
    assert list(events) is not None  # the stream ends without an error
