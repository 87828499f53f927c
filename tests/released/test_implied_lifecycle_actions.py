"""Neither an upgrade nor an import makes a stored lifecycle rule delete more, and an older leader deletes no more."""

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import make_key
from tests.released.mixed import WAIT_S, MixedCluster, go_back, s3, use

VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
ACTIONS = (
    "<Expiration><Days>30</Days></Expiration>"
    "<NoncurrentVersionExpiration><NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>"
)
RULES = (
    f"<LifecycleConfiguration><Rule><Prefix>key</Prefix><Status>Enabled</Status>{ACTIONS}</Rule><Rule><Prefix>doomed"
    "</Prefix><Status>Enabled</Status><Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule>"
    "</LifecycleConfiguration>"
).encode()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["0f0efe92", "be568dfb"], ids=["0.1", "0.3"])
def test_rule_gets_its_new_meaning_only_when_it_is_put_again(tmp_path: Path, commit: str) -> None:
    if not is_in_history(commit):
        pytest.skip(f"git has no commit {commit}")
    release = checkout(commit, tmp_path / "release")
    cluster = MixedCluster(tmp_path, 1, release)
    (node,) = cluster

    def put(path: str, body: bytes = b"", *query: str) -> None:
        assert s3(node)("PUT", path, body, dict.fromkeys(query, "")).status == 200

    def versions_after_a_pass(tree: Path | None) -> int:
        put("/bucket/doomed")
        node.stop()
        go_back(node, tree) if tree else use(node, None)
        node.start()
        wait_until(lambda: s3(node)("GET", "/bucket/doomed").status == 404, WAIT_S, "the last rule is applied")
        assert b"<Days>30<" in s3(node)("GET", "/bucket", b"", {"lifecycle": ""}).body
        return s3(node)("GET", "/bucket", b"", {"versions": "", "prefix": "key"}).body.count(b"<Version>")

    with cluster:
        make_key(node.control)
        put("/bucket")
        put("/bucket", VERSIONING, "versioning")
        put("/bucket", RULES, "lifecycle")
        for number in range(4):
            put("/bucket/key", b"%d" % number)
        assert versions_after_a_pass(None) == 4
        node.cli("s3", "export", str(tmp_path / "backup"))
        put("/bucket", RULES, "lifecycle")
        assert versions_after_a_pass(release) == 4
        assert versions_after_a_pass(None) == 2
        node.cli("s3", "import", "--force", str(tmp_path / "backup"))
        assert versions_after_a_pass(None) == 4
