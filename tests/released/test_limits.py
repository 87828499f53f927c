"""Limited certificates and tokens beside a node of 0.9.0, which must take them for having no rights."""

import datetime
from pathlib import Path

import pytest

from devtools.harness.checkout import VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import free_port
from p2pfs import Client, errors
from p2pfs.access import tokens
from p2pfs.net import certificates
from p2pfs.protocol.limits import Limit
from tests.cluster.http.http_client import http_request
from tests.released.mixed import MixedCluster, use

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(VERSION_0_9), reason="git lacks release 0.9.0")]


def test_an_older_member_prevents_limits_and_gives_them_nothing(tmp_path: Path) -> None:
    cluster = MixedCluster(tmp_path, 2, checkout(VERSION_0_9, tmp_path / "release"))
    new, old = cluster[0], cluster[1]
    old.options["gateway.listen"] = f"127.0.0.1:{free_port()}"
    use(new, None)
    with cluster, Client(new.control) as admin:
        with pytest.raises(errors.Refused, match=f"upgrade them first: {old.name}"):
            admin.token(write="nlp", expires_s=600)
        with pytest.raises(errors.Refused, match=f"upgrade them first: {old.name}"):
            admin.grant("alice", tmp_path / "alice", write="nlp", expires_s=600)

        # As if they had been issued before the older member joined.
        authority, limit = certificates.derive_authority(new.options["cluster.secret"]), Limit.of(["*"], ["nlp"])
        folder = Path(admin.grant("alice", tmp_path / "alice", role="read", expires_s=600).path)
        key, now = certificates.load_key((folder / "key.pem").read_bytes()), datetime.datetime.now(datetime.UTC)
        end = now + datetime.timedelta(hours=1)
        certificate = certificates.issue_client(authority, key.public_key(), "alice", limit, now, end)
        (folder / "cert.pem").write_bytes(certificate)
        with Client(new.address, tls_dir=folder, failover=False) as alice:
            assert list(alice.pins()) == []
        with Client(old.address, tls_dir=folder, failover=False) as alice, pytest.raises(errors.Forbidden):
            list(alice.pins())

        def status_with(role: str | Limit) -> int:
            token_key = certificates.derive_key(authority, tokens.KEY_CONTEXT)
            token, _ = tokens.issue(token_key, role, int(end.timestamp()), bytes(tokens.ID_BYTES))
            url = f"http://{old.options['gateway.listen']}/api/v1/pins"
            return http_request(url, Authorization=f"Bearer {token}").status

        assert (status_with("read"), status_with(limit)) == (200, 401)
