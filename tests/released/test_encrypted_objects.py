"""Objects with SSE-C from version 0.1 stay readable, and its client never gives ciphertext for SSE-S3."""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import make_key
from tests.cluster.encryption.sse_requests import ENCRYPTION, MARK, SSE_C, begin, complete, crc32, marked, rule
from tests.released.mixed import WAIT_S, MixedCluster, s3, upgrade_all, use
from tests.unit.gateway.buckets.sse_c_headers import FULL, MIB

RELEASE = "0f0efe92"
CONTENTS = {f"/bucket/{size}": random.Random(size).randbytes(size) for size in (0, 1, FULL, FULL + 1, 5 * MIB + 1)}
FIRST = CONTENTS[f"/bucket/{5 * MIB + 1}"]

pytestmark = pytest.mark.slow


@pytest.fixture
def release(tmp_path: Path) -> Path:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    return checkout(RELEASE, tmp_path / "release")


def test_sse_c_objects_and_uploads_survive_an_upgrade(tmp_path: Path, release: Path) -> None:
    with MixedCluster(tmp_path, 2, release) as cluster:
        make_key(cluster[0].control)
        send = s3(*cluster)
        assert send("PUT", "/bucket").status == 200
        for path, content in CONTENTS.items():
            assert send("PUT", path, content, headers=SSE_C).status == 200
        declared = {**SSE_C, "x-amz-checksum-algorithm": "CRC32"}
        uploads = {path: begin(send, path, declared) for path in ("/bucket/a", "/bucket/b")}

        def put_part(path: str, number: int, content: bytes) -> None:
            headers = {**SSE_C, "x-amz-checksum-crc32": crc32(content)}
            assert send("PUT", path, content, {**uploads[path], "partNumber": str(number)}, headers).status == 200

        def finish(path: str) -> None:
            put_part(path, 2, MARK)
            assert complete(send, path, uploads[path], 2, SSE_C).status == 200

        for path in uploads:
            put_part(path, 1, FIRST)
        finish("/bucket/a")
        upgrade_all(cluster)
        wait_until(lambda: s3(cluster[0])("PUT", "/bucket/new", FIRST, headers=SSE_C).status == 200, WAIT_S, "a write")
        send = s3(cluster[0])
        finish("/bucket/b")
        expected = {**CONTENTS, "/bucket/new": FIRST, **dict.fromkeys(uploads, FIRST + MARK)}
        for send in map(s3, cluster):
            for path, content in expected.items():
                assert send("GET", path, headers=SSE_C).body == content
                assert not content or send("GET", path, headers={**SSE_C, "Range": "bytes=-40"}).body == content[-40:]


def test_an_older_client_gets_no_ciphertext_and_stores_no_plaintext(tmp_path: Path, release: Path) -> None:
    cluster = MixedCluster(tmp_path, 2, release)
    for node in cluster:
        use(node, None)
    (work := tmp_path / "work").mkdir()

    def older(*args: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, str(release / "bin/p2pfs-cli"), f"--node={cluster[0].control}", *args]
        return subprocess.run(command, cwd=work, capture_output=True, timeout=WAIT_S, check=False)

    with cluster:
        make_key(cluster[0].control)
        send = s3(cluster[0])
        assert send("PUT", "/bucket").status == 200
        assert send("PUT", "/bucket", rule("<SSEAlgorithm>AES256</SSEAlgorithm>"), ENCRYPTION).status == 200
        assert send("PUT", "/bucket/d/k", MARK).status == 200
        for verb in (["cat"], ["get"], ["export", "--output=car"]):
            done = older(*verb, "s3://bucket/d/k")
            assert (done.returncode != 0, done.stdout) == (True, b"") and b"0.2 or later" in done.stderr
        assert older("get", "s3://bucket/d/").returncode and not [it for it in work.rglob("*") if it.is_file()]
        (work / "tree").mkdir()
        (work / "tree/small").write_bytes(MARK)
        (work / "large").write_bytes(marked(MIB))
        assert b"only encrypted objects" in older("store", "--name=s3://bucket/", "large").stderr
        assert older("store", "--name=s3://bucket/t/", "tree").returncode == 0
        got = send("GET", "/bucket/t/small")
        assert (got.body, got.headers["x-amz-server-side-encryption"]) == (MARK, "AES256")
        assert send("HEAD", "/bucket/large").status == 404
