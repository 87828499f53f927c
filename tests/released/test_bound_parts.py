"""Parts are bound only once all members can do that, and version 0.4 still reads such objects."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client
from p2pfs.core.features import Feature, lacking
from tests.cluster import buckets
from tests.cluster.test_s3_encryption import MARK, MIB, SSE_C, SSE_S3, begin, complete, marked
from tests.released.checkout import checkout, is_in_history
from tests.released.mixed import WAIT_S, MixedCluster, s3, use

RELEASE = "5897b279"
FIRST = marked(5 * MIB)

pytestmark = pytest.mark.slow


def test_uploads_across_an_upgrade_and_a_downgrade(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    release, uploads = checkout(RELEASE, tmp_path / "release"), []
    cluster = MixedCluster(tmp_path, 2, release)
    new, other = cluster
    use(new, None)

    def start(node: Node, name: str) -> None:
        for path, headers, key in ((f"/bucket/{name}", SSE_S3, {}), (f"/bucket/{name}-c", SSE_C, SSE_C)):
            upload = begin(s3(node), path, headers)
            assert s3(node)("PUT", path, FIRST, {**upload, "partNumber": "1"}, key).status == 200
            uploads.append((path, upload, key))

    def restart(version: Path | None) -> None:
        other.stop()
        use(other, version)
        other.start()
        cluster.wait_alive()
        wait_until(lambda: s3(other)("PUT", "/bucket/probe").status == 200, WAIT_S, "a write")

    with cluster, Client(new.control) as client:
        make_key(new.control)
        assert s3(new)("PUT", "/bucket").status == 200
        start(other, "old")
        start(new, "mixed")
        restart(None)
        wait_until(lambda: not lacking(Feature.BOUND_PARTS, client.peers()), WAIT_S, "the new version")
        start(new, "new")
        for path, upload, key in uploads:
            assert s3(other)("PUT", path, MARK, {**upload, "partNumber": "2"}, key).status == 200
            assert complete(s3(new), path, upload, 2).status == 200
        rows = buckets.rows(new, "object", "bucket")
        assert [it.row_key.key for it in rows if "mac" in json.loads(it.value).get("seal", {})] == ["new", "new-c"]
        restart(release)
        for path, _, key in uploads:
            assert all(s3(node)("GET", path, headers=key).body == FIRST + MARK for node in cluster)
        for node, folder in ((new, release), (other, Path(__file__).parents[2])):
            cat = [sys.executable, str(folder / "bin/p2pfs-cli"), f"--node={node.control}", "cat", "s3://bucket/new"]
            assert subprocess.run(cat, capture_output=True, timeout=WAIT_S, check=True).stdout == FIRST + MARK
