"""Sessions that an older version has issued."""

from pathlib import Path
from urllib.parse import urlencode

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.s3 import make_key, send
from devtools.harness.sessions import Caller, policy, statement
from tests.cluster.access.login_requests import FORM
from tests.cluster.access.user_ids import user_id
from tests.identity_provider import providing
from tests.released.mixed import MixedCluster, s3, upgrade_all

WITHOUT_SUBJECTS = "10adf7f5"


@pytest.mark.slow
def test_sessions_outlast_an_upgrade(tmp_path: Path) -> None:
    """The tokens of version 0.8 have a person's name, which the person may have chosen, and not the subject."""
    if not is_in_history(WITHOUT_SUBJECTS):
        pytest.skip(f"git has no commit {WITHOUT_SUBJECTS}")
    cluster = MixedCluster(tmp_path, 1, checkout(WITHOUT_SUBJECTS, tmp_path / "release"))
    port = int(cluster[0].options["s3.listen"].rpartition(":")[2])

    def web_identity(subject: str) -> Caller:
        response = send(port, "POST", "/", urlencode({
            "Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": idp.token(sub=subject, preferred_username="ann"),
            "Policy": policy(statement("Allow", "GetObject PutObject", "bucket/all", "bucket/${aws:userid}/*")),
        }).encode(), FORM)
        return Caller(port, *(response.texts(it)[0] for it in ("AccessKeyId", "SecretAccessKey", "SessionToken")))

    with providing() as idp:
        for node in cluster:
            node.options["oidc.providers"] = f"corp issuer={idp.url}"
            node.options["oidc.s3_rules"] = "corp audience=s3 subject=* key=KEY"
        with cluster:
            make_key(cluster[0].control)
            make_key(cluster[0].control, "KEY", "store")
            assert s3(cluster[0])("PUT", "/bucket").status == 200
            others = web_identity("bob"), web_identity("eve")
            assumed = [Caller(port, "KEY").assume(RoleSessionName="job")]
            upgrade_all(cluster)
            ann = web_identity("ann")
            assumed.append(Caller(port, "KEY").assume(RoleSessionName="job"))
            for caller in (ann, *others, *assumed):
                assert caller("PUT", "/bucket/all").status == 200
            assert [user_id(it) for it in (ann, *assumed)] == ["KEY:corp/ann", "KEY:job", "KEY:job"]
            assert [it("PUT", "/bucket/KEY:corp/ann/a").status for it in (ann, *others)] == [200, 403, 403]
            assert len({it for it in map(user_id, others) if it.startswith("KEY:corp/")}) == 2
