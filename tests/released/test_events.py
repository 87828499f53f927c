"""Notification rules that an older version has stored."""

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.s3 import make_key
from devtools.harness.webhook import names_by_key, receiving, rules_document
from tests.released.mixed import MixedCluster, s3, upgrade_all

WITHOUT_LITERAL_FILTERS = "10adf7f5"


@pytest.mark.slow
def test_a_filter_with_a_plus_works_whichever_version_stored_it(tmp_path: Path) -> None:
    if not is_in_history(WITHOUT_LITERAL_FILTERS):
        pytest.skip(f"git has no commit {WITHOUT_LITERAL_FILTERS}")
    cluster = MixedCluster(tmp_path, 1, checkout(WITHOUT_LITERAL_FILTERS, tmp_path / "release"))
    (node,) = cluster
    prefix = b"<Filter><S3Key><FilterRule><Name>prefix</Name><Value>c++/</Value></FilterRule></S3Key></Filter>"
    rules, query = rules_document("main").replace(b"</Id>", b"</Id>" + prefix), {"notification": ""}
    with receiving() as receiver:
        node.options["s3.webhooks"] = f"main {receiver.url}"
        with cluster:
            make_key(node.control)
            for bucket in ("by-old", "by-new"):
                assert s3(node)("PUT", f"/{bucket}").status == 200
            assert s3(node)("PUT", "/by-old", rules, query).status == 200
            upgrade_all(cluster)
            assert s3(node)("PUT", "/by-new", rules, query).status == 200
            for bucket in ("by-old", "by-new"):
                assert s3(node)("GET", f"/{bucket}", query=query).texts("Value") == ["c++/"]
                for key in ("c/a", "c++/a", "c  /a"):
                    assert s3(node)("PUT", f"/{bucket}/{key}").status == 200
                names = names_by_key(receiver.wait(bucket, 2))
                assert names == {key: ["ObjectCreated:Put"] for key in ("c++/a", "c  /a")}
