"""A node of an older version opens no share link, and does not disturb those of newer nodes."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from p2pfs import Client, errors
from tests.cluster.http.http_client import http_request as get
from tests.released.mixed import MixedCluster, use

RELEASE = "e02f8ee"


@pytest.mark.slow
def test_links_in_a_cluster_with_older_voters(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    cluster = MixedCluster(tmp_path, 3, checkout(RELEASE, tmp_path / "release"))
    new, old = cluster[0], cluster[1]
    use(new, None)
    new.options["gateway.listen"] = old.options["gateway.listen"] = "127.0.0.1:0"
    with cluster, Client(new.control) as new_client, Client(old.control) as old_client:
        cluster.bootstrap(old)
        new_client.store(io.BytesIO(b"data"), name="file")
        share = new_client.share("file")
        assert get(share.url).body == b"data"
        assert get(old_client.token(role="read", expires_s=60).url + share.path[1:]).status == 404
        with pytest.raises(errors.UnknownVerb, match="older version"):
            old_client.share("file")
        new_client.revoke_share(share.id)
        assert get(share.url).status == 404
