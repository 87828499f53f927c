"""The first writes to a new ledger are as safe as later ones."""

from devtools.harness.cluster import Cluster, wait_until


def test_the_first_bucket_survives_its_founder(tmp_path):
    with Cluster(tmp_path, 3) as (founder, other, _):
        founder.cli("s3", "mb", "first")
        founder.kill()
        wait_until(lambda: other.cli("s3", "rb", "first", check=False).returncode == 0, 20, "the others have it")
