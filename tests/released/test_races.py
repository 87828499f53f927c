"""Beside an older leader and gateway, writers of one key still get their turns, and uploads pass between versions."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from tests.released.mixed import MixedCluster, s3, use

RELEASE = "68ec8b00"
ENABLED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
PARTS = b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>%b</ETag></Part></CompleteMultipartUpload>"


def test_writes_and_uploads_beside_an_older_leader(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    cluster = MixedCluster(tmp_path, 3, checkout(RELEASE, tmp_path / "release"))
    for node in list(cluster)[1:]:
        use(node, None)
    with cluster:
        cluster.bootstrap(cluster[0])
        old, new = s3(cluster[0]), s3(cluster[1], cluster[2])
        assert cluster.leader() is cluster[0]
        assert new("PUT", "/bucket", ENABLED, {"versioning": ""}).status == 200
        with ThreadPoolExecutor(12) as threads:
            assert set(threads.map(lambda _: new("PUT", "/bucket/k", b"x").status, range(24))) == {200}

        ids = [it("POST", "/bucket/k", b"", {"uploads": ""}).texts("UploadId")[0] for it in (old, new, new)]
        assert [it("GET", "/bucket", query={"uploads": ""}).texts("}UploadId") for it in (old, new)] == [ids, ids]
        for upload_id, client in zip(ids, (new, old, new), strict=True):
            etag = client("PUT", "/bucket/k", b"part", {"uploadId": upload_id, "partNumber": "1"}).headers["etag"]
            assert client("POST", "/bucket/k", PARTS % etag.encode(), {"uploadId": upload_id}).status == 200
        listed = [it("GET", "/bucket", query={"versions": ""}).texts("}VersionId") for it in (old, new)]
        assert listed[0] == listed[1] and len(set(listed[0])) == 27
        assert new("POST", "/bucket/new", b"", {"uploads": ""}, {"If-None-Match": "*"}).status == 501
