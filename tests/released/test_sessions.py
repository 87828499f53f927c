"""Sessions beside older versions."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlencode

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import free_port
from devtools.harness.s3 import make_key, send
from devtools.harness.sessions import Caller, policy, statement
from p2pfs.gateway.common.node_client import NodeClient
from tests.cluster.access.login_requests import FORM
from tests.cluster.access.user_ids import user_id
from tests.identity_provider import providing
from tests.released.mixed import MixedCluster, s3, use

RELEASE = "ebd2beaf"
WITHOUT_SUBJECTS = "10adf7f5"


@pytest.mark.slow
def test_sessions_and_named_tokens_beside_an_older_leader(tmp_path: Path) -> None:
    """Version 0.5 refuses sessions and tokens with a name, but as the leader it commits the writes of their users."""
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
            headers = {"Authorization": f"Bearer {gateway.access.personal_token('read', 600, user, user)[0]}"}
            assert [send(port, "GET", "/api/v1/pins", headers=headers).status for port in http_ports] == statuses


@pytest.mark.slow
def test_sessions_of_either_version_work_on_the_other(tmp_path: Path) -> None:
    """The tokens of version 0.8 have a person's name, which the person may have chosen, and not the subject."""
    if not is_in_history(WITHOUT_SUBJECTS):
        pytest.skip(f"git has no commit {WITHOUT_SUBJECTS}")
    cluster = MixedCluster(tmp_path, 2, checkout(WITHOUT_SUBJECTS, tmp_path / "release"))
    use(cluster[1], None)
    old, new = ports = [int(node.options["s3.listen"].rpartition(":")[2]) for node in cluster]

    def web_identity(port: int, subject: str) -> Caller:
        response = send(port, "POST", "/", urlencode({
            "Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": idp.token(sub=subject, preferred_username="ann"),
            "Policy": policy(statement("Allow", "GetObject PutObject", "bucket/all", "bucket/${aws:userid}/*")),
        }).encode(), FORM)
        return Caller(new, *(response.texts(it)[0] for it in ("AccessKeyId", "SecretAccessKey", "SessionToken")))

    with providing() as idp:
        for node in cluster:
            node.options["oidc.providers"] = f"corp issuer={idp.url}"
            node.options["oidc.s3_rules"] = "corp audience=s3 subject=* key=KEY"
        with cluster:
            make_key(cluster[0].control)
            make_key(cluster[0].control, "KEY", "store")
            assert s3(cluster[0])("PUT", "/bucket").status == 200
            ann, *others = web_identity(new, "ann"), web_identity(old, "bob"), web_identity(old, "eve")
            assumed = [Caller(port, "KEY").assume(RoleSessionName="job").at(new) for port in ports]
            for caller in (ann, *others, *assumed):
                assert [caller.at(port)("PUT", "/bucket/all").status for port in ports] == [200, 200]
            assert [user_id(it) for it in (ann, *assumed)] == ["KEY:corp/ann", "KEY:job", "KEY:job"]
            assert [it("PUT", "/bucket/KEY:corp/ann/a").status for it in (ann, *others)] == [200, 403, 403]
            assert len({it for it in map(user_id, others) if it.startswith("KEY:corp/")}) == 2
