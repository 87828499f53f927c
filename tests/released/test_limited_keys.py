"""A node of an older version neither accepts nor creates an access key whose limits it would ignore."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from devtools.harness.checkout import checkout, is_in_history
from p2pfs import Client, errors
from tests.cluster.buckets import boto
from tests.released.mixed import MixedCluster, use

LIMITS: dict[str, list[dict[str, Any]]] = {
    "e02f8ee": [{"expires_s": 3600}, {"bucket": "bucket,other"}],
    "0f0efe92": [{"bucket": "bucket", "prefix": "app/", "expires_s": 3600}, {"role": "backup"}],
}
"""The limits that each release does not know."""


@pytest.mark.slow
@pytest.mark.parametrize("release", LIMITS)
def test_older_node_refuses_limited_keys(tmp_path: Path, release: str) -> None:
    if not is_in_history(release):
        pytest.skip(f"git has no commit {release}")
    cluster = MixedCluster(tmp_path, 3, checkout(release, tmp_path / "release"))
    new, old = cluster[0], cluster[1]
    use(new, None)
    with cluster, Client(new.control) as new_client, Client(old.control) as old_client:
        cluster.bootstrap(old)
        named = new_client.new_access_key(name="label", bucket="bucket")
        boto(old, named.access_key, named.secret_key).list_objects_v2(Bucket="bucket")
        for limits in LIMITS[release]:
            key = new_client.new_access_key(**limits)
            boto(new, key.access_key, key.secret_key).list_objects_v2(Bucket="bucket")
            with pytest.raises(ClientError, match="InvalidAccessKeyId"):
                boto(old, key.access_key, key.secret_key).list_objects_v2(Bucket="bucket")
            with pytest.raises(errors.Unsupported, match="too old"):
                old_client.new_access_key(**limits)
