"""Version 0.1 deletes nothing by a lifecycle rule whose filter it does not know, and no such rule is made beside it."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from tests.released.mixed import WAIT_S, MixedCluster, keep_way_back, s3, use

RELEASE = "0f0efe92"
RULE = (
    "<Rule><Filter>{}</Filter><Status>Enabled</Status><Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule>"
)
RULES = "<LifecycleConfiguration>{}</LifecycleConfiguration>".format("".join(map(RULE.format, (
    "<Tag><Key>a</Key><Value>b</Value></Tag>", "<ObjectSizeGreaterThan>99</ObjectSizeGreaterThan>",
    "<Prefix>doomed</Prefix>",
)))).encode()


@pytest.mark.slow
def test_older_leader_deletes_nothing_by_a_filtered_rule(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    release = checkout(RELEASE, tmp_path / "release")
    cluster = MixedCluster(tmp_path, 2, release)
    first, second = cluster

    def restart(tree: Path | None, *nodes: Node) -> None:
        for node in nodes:
            node.stop()
        for node in nodes:
            use(node, tree)
            node.start()
        cluster.wait_alive()

    def put_rules() -> int:
        return s3(first)("PUT", "/bucket", RULES, {"lifecycle": ""}).status

    use(first, None)
    keep_way_back(first)
    with cluster:
        make_key(first.control)
        assert s3(first)("PUT", "/bucket").status == s3(first)("PUT", "/bucket/kept", b"x").status == 200
        assert put_rules() == 501
        restart(None, second)
        wait_until(lambda: put_rules() == 200, WAIT_S, "the rules are accepted")
        restart(release, first, second)
        wait_until(lambda: s3(first)("PUT", "/bucket/doomed", b"x").status == 200, WAIT_S, "a write")
        restart(release, first, second)  # a new leader makes a pass
        wait_until(lambda: s3(first)("GET", "/bucket/doomed").status == 404, WAIT_S, "the last rule is applied")
        assert s3(first)("GET", "/bucket/kept").status == 200
