"""Reads and writes the parity setting of a bucket.

The setting is a ledger row of its own, because older versions cannot read a bucket's row that has an unknown field.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pfs import errors
from p2pfs.core.buckets.rows import DEFAULT_PARITY, bucket_row_key, parity_row_key
from p2pfs.core.meta.ledger import EXISTS, RowKey, Txn, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.redundancy import Redundancy
from p2pfs.node.content.redundancy_policy import NO_PARITY, requested_policy, require_capacity
from p2pfs.node.services import Services


def read_settings(services: Services, buckets: Collection[str]) -> dict[str, str]:
    """Return each bucket's setting from this node's ledger replica."""
    rows = services.raft_node.cached_rows(list(map(parity_row_key, buckets)))
    return {
        row_key.bucket: DEFAULT_PARITY if row is None else value_of(row).get("parity", DEFAULT_PARITY)
        for row_key, row in rows.items()
    }


def policy_of(services: Services, setting: str) -> Redundancy:
    """Return the policy that a setting means now."""
    return requested_policy(services, {} if setting == DEFAULT_PARITY else {"parity": setting})


def bucket_policies(services: Services, buckets: Collection[str]) -> dict[str, Redundancy]:
    """Return the policy for new objects in each bucket, from this node's ledger replica. Raises Unready."""
    return {name: policy_of(services, setting) for name, setting in read_settings(services, buckets).items()}


def bucket_policy(services: Services, bucket: str) -> Redundancy:
    """Like `bucket_policies`, for one bucket."""
    return bucket_policies(services, [bucket])[bucket]


def check_setting(services: Services, setting: str) -> str:
    """Return a setting in its canonical form. Raises UsageError, and Refused if the cluster cannot carry it."""
    if setting in (NO_PARITY, DEFAULT_PARITY):
        return setting
    policy = Redundancy.parse(setting)
    if services.cluster.is_undiscovered:
        raise errors.Refused("this node has met no other member yet; try again when they are up")
    require_capacity(services, policy)
    return str(policy)


def parity_row(bucket: str, setting: str) -> tuple[RowKey, str | None]:
    """Return the write that stores a checked setting."""
    return parity_row_key(bucket), None if setting == DEFAULT_PARITY else wire.dump_json({"parity": setting}).decode()


def set_bucket_parity(services: Services, bucket: str, setting: str) -> None:
    """Set `K+M`, `off` or `default` for a bucket's new objects. Raises NotFound, and as `check_setting` does."""
    setting = check_setting(services, setting)
    services.objects.bucket(bucket)
    change = Txn((parity_row(bucket, setting),), ((bucket_row_key(bucket), EXISTS),))
    services.proposer.commit(change)
    services.objects.bucket(bucket)  # also brings this node's replica up to date
