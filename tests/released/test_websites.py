"""No bucket gets a setting that version 0.1 cannot read while a member runs that version."""

from __future__ import annotations

from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import make_key
from tests.cluster.buckets import boto, serving
from tests.released.mixed import WAIT_S, MixedCluster, s3, use

RELEASE = "0f0efe92"
WEBSITE = {"IndexDocument": {"Suffix": "index.html"}}


@pytest.mark.slow
def test_a_website_waits_for_the_upgrade_also_in_a_backup(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    backup = str(tmp_path / "backup")
    with serving(tmp_path / "source") as source:
        boto(source[0]).create_bucket(Bucket="blog")
        boto(source[0]).put_bucket_website(Bucket="blog", WebsiteConfiguration=WEBSITE)
        source[0].cli("s3", "export", backup)
    cluster = MixedCluster(tmp_path / "mixed", 2, checkout(RELEASE, tmp_path / "release"))
    new, old = cluster
    use(new, None)
    with cluster:
        make_key(new.control)
        boto(new).create_bucket(Bucket="other")
        with pytest.raises(ClientError, match=f"upgrade {old.name}"):
            boto(new).put_bucket_website(Bucket="other", WebsiteConfiguration=WEBSITE)
        done = new.cli("s3", "import", backup, "s3://blog", check=False)
        assert s3(old)("GET", "/").status == 200
        assert done.returncode and f"upgrade {old.name}" in done.stdout + done.stderr

        old.stop()
        use(old, None)
        old.start()
        wait_until(lambda: not new.cli("s3", "import", backup, "s3://blog", check=False).returncode, WAIT_S, "import")
        assert boto(old).get_bucket_website(Bucket="blog")["IndexDocument"] == WEBSITE["IndexDocument"]
