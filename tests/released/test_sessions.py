"""Version 0.5 refuses sessions and tokens with a name, but as the leader it commits the writes of their users."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness.cluster import free_port
from devtools.harness.s3 import make_key, send
from devtools.harness.sessions import Caller
from p2pfs.gateway.common.node_client import NodeClient
from tests.released.checkout import checkout, is_in_history
from tests.released.mixed import MixedCluster, s3, use

RELEASE = "ebd2beaf"


@pytest.mark.slow
def test_sessions_and_named_tokens_beside_an_older_leader(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    cluster = MixedCluster(tmp_path, 2, checkout(RELEASE, tmp_path / "release"))
    old, new = cluster
    use(new, None)
    old_port, new_port = (int(node.options["s3.listen"].rpartition(":")[2]) for node in cluster)
    http_ports = [free_port() for _ in cluster]
    for node, port in zip(cluster, http_ports, strict=True):
        node.options["gateway.listen"] = f"127.0.0.1:{port}"
    with cluster, NodeClient(str(new.control)) as gateway:
        make_key(old.control)
        assert s3(old)("PUT", "/bucket").status == 200
        session = Caller(new_port).assume(RoleSessionName="ann")
        assert session("PUT", "/bucket/a", b"data").status == 200
        assert cluster.leader() is old
        assert s3(old)("GET", "/bucket/a").body == b"data"
        assert session.at(old_port)("GET", "/bucket/a").outcome == (403, "InvalidAccessKeyId")
        for user, statuses in (("", [200, 200]), ("corp/ann", [401, 200])):
            headers = {"Authorization": f"Bearer {gateway.personal_token('read', 600, user, user)[0]}"}
            assert [send(port, "GET", "/api/v1/pins", headers=headers).status for port in http_ports] == statuses
