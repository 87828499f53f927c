"""S3 requests on a bucket and an object to which a later version has added fields."""

import json
from pathlib import Path

from devtools.harness import s3
from p2pfs.buckets.rows import OBJECT, bucket_row_key
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn

TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
RETENTION = b"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>2100-01-01T00:00:00Z</RetainUntilDate></Retention>"


def test_rewrites_keep_them_and_copies_do_not(tmp_path: Path) -> None:
    row_keys = [bucket_row_key("later"), RowKey(OBJECT, "later", "k"), RowKey(OBJECT, "later", "copy")]
    with s3.serving(tmp_path) as (cluster, ports), NodeClient(str(cluster[0].control)) as node:
        send = s3.S3Client(ports)
        assert send("PUT", "/later", b"", {}, {"x-amz-bucket-object-lock-enabled": "true"}).status == 200
        assert send("PUT", "/later/k", b"content").status == 200
        node.ledger.change(Txn(tuple(
            (RowKey(*row[:4]), json.dumps(json.loads(row[5]) | {"later": 0}))
            for row in node.ledger.rows_at(row_keys) if row
        )))
        for path, body, query in (("", TAGS, "tagging"), ("/k", TAGS, "tagging"), ("/k", RETENTION, "retention")):
            assert send("PUT", f"/later{path}", body, {query: ""}).status < 300
        assert send("PUT", "/later/copy", b"", {}, {"x-amz-copy-source": "later/k"}).status == 200
        assert send("GET", "/later/k").body == send("GET", "/later/copy").body == b"content"
        values = [json.loads(row[5]) for row in node.ledger.rows_at(row_keys) if row]
    assert [(it["tags"], it.get("later")) for it in values] == [({"a": "b"}, 0), ({"a": "b"}, 0), ({"a": "b"}, None)]
    assert "until" in values[1]["lock"]
