"""The S3 gateway, the IPFS gateway and the HTTP API of a real node answer ranges and preconditions alike."""

import json
from collections.abc import Callable, Iterator, Mapping

import pytest

from devtools.harness.cluster import Node, free_port
from devtools.harness.s3 import S3Client, S3Response, send
from tests.cluster.buckets import serving

DATA = b"0123456789"
Get = Callable[[str, Mapping[str, str]], S3Response]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("ranges"), gateway__listen=f"127.0.0.1:{free_port()}") as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def s3(node: Node) -> S3Client:
    s3 = S3Client([int(node.options["s3.listen"].rpartition(":")[2])])
    s3("PUT", "/bucket")
    for name, data in (("ten", DATA), ("empty", b"")):
        assert s3("PUT", f"/bucket/{name}", data, headers={"Cache-Control": "max-age=5"}).status == 200
    return s3


@pytest.fixture(scope="module")
def api(node: Node) -> Callable[..., S3Response]:
    port = int(node.options["gateway.listen"].rpartition(":")[2])
    token = {"Authorization": f"Bearer {node.cli('token', '--role=admin').stdout.strip()}"}
    return lambda method, path, body=b"", headers={}: send(port, method, path, body, {**token, **headers})


@pytest.fixture(scope="module", params=["s3", "ipfs", "api"])
def get(request: pytest.FixtureRequest, s3: S3Client, api: Callable[..., S3Response]) -> Get:
    if request.param == "s3":
        return lambda name, headers: s3("GET", f"/bucket/{name}", headers=headers)
    cids = {name: json.loads(api("PUT", f"/api/v1/files/{name}", data).body)["cid"]
            for name, data in (("ten", DATA), ("empty", b""))}
    prefix = "/ipfs" if request.param == "ipfs" else "/api/v1/files"
    return lambda name, headers: api("GET", f"{prefix}/{cids[name]}", headers=headers)


def test_ranges(get: Get) -> None:
    for text, first, last in (("2-4", 2, 4), ("-65536", 0, 9), ("-1", 9, 9), ("7-" + "9" * 5000, 7, 9)):
        response = get("ten", {"Range": f"bytes={text}"})
        assert (response.status, response.body) == (206, DATA[first : last + 1])
        assert response.headers["Content-Range"] == f"bytes {first}-{last}/10"
    for name, text, size in (("ten", "10-", 10), ("ten", "-0", 10), ("empty", "0-", 0)):
        refused = get(name, {"Range": f"bytes={text}"})
        assert (refused.status, refused.headers["Content-Range"]) == (416, f"bytes */{size}")
        assert "immutable" not in refused.headers.get("Cache-Control", "")
    nothing = get("empty", {"Range": "bytes=-8"})
    assert (nothing.status, nothing.body) == (200, b"")


def test_preconditions(get: Get) -> None:
    whole = get("ten", {})
    etag = whole.headers["ETag"]
    for name, value, status in (
        ("If-Range", etag, 206), ("If-Range", f"W/{etag}", 200), ("If-Range", '"other"', 200),
        ("If-Match", f'"other", {etag}', 206), ("If-Match", f"W/{etag}", 412), ("If-Match", '"other"', 412),
        ("If-None-Match", f"W/{etag}", 304), ("If-None-Match", '"other"', 206),
    ):
        assert get("ten", {"Range": "bytes=1-2", name: value}).status == status, (name, value)
    same = get("ten", {"Range": "bytes=99-", "If-None-Match": etag})
    assert (same.status, same.headers["ETag"]) == (304, etag)
    assert same.headers["Cache-Control"] == whole.headers["Cache-Control"]


def test_part_numbers(s3: S3Client) -> None:
    def outcome(number: str, **headers: str) -> tuple[int, str]:
        return s3("GET", "/bucket/ten", query={"partNumber": number}, headers=headers).outcome

    assert (outcome("1"), outcome("2")) == ((206, ""), (416, "InvalidPartNumber"))
    assert outcome("1", Range="bytes=0-1") == (400, "InvalidRequest")
    for number in ("0", "10001", "", "-1", "²", "\N{ARABIC-INDIC DIGIT ONE}", "1" * 5000):
        assert outcome(number) == (400, "InvalidArgument")


def test_a_write_whose_precondition_fails_changes_nothing(s3: S3Client, api: Callable[..., S3Response]) -> None:
    weak = f"W/{s3('HEAD', '/bucket/ten').headers['ETag']}"
    assert s3("PUT", "/bucket/ten", b"new", headers={"If-None-Match": weak}).status == 412
    path = "/api/v1/files/kept"
    etag = api("PUT", path, DATA).headers["ETag"]
    assert api("PUT", path, b"new", {"If-None-Match": f"W/{etag}"}).status == 412
    assert api("DELETE", path, headers={"If-Match": '"other"'}).status == 412
    assert api("GET", path).body == s3("GET", "/bucket/ten").body == DATA
    assert api("DELETE", path, headers={"If-Match": etag}).status == 200
