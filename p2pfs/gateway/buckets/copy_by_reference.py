"""Lets a copy of an object refer to the content of its source, for S3 and the HTTP API alike."""

from p2pfs.buckets.rows import Object
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding, shared_coding
from p2pfs.gateway.common.node_api.ledger import LedgerClient


def share_content(ledger: LedgerClient, bucket: str, obj: Object, template: Object) -> Object:
    """Return `template` with the source's content and stripe map, under the policy of this bucket."""
    policy = ledger.bucket_policy(bucket)
    coding = shared_coding(CID.parse(obj.cid), Coding.parse(obj.coding) if obj.coding else None, policy)
    return template.replace(
        cid=obj.cid, size=obj.size, blocks=obj.blocks, coding=str(coding or ""),
        replicas=policy.replicas if coding or obj.coding else obj.replicas,
    )
