"""Enforces public access blocks and policy Deny statements on the reads that `[gateway] anonymous = read` allows.

Handlers get this client instead of the plain one, so the check applies wherever a name is resolved.
"""

from collections.abc import Generator, Mapping

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import ANONYMOUS
from p2pfs.admin.status_verbs import Explanation, Placement, Status
from p2pfs.buckets.names import SCHEME, split_name, split_version
from p2pfs.buckets.rows import OBJECT, BucketInfo, to_object
from p2pfs.client.argument_checks import Ref, ref_text
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.formats.ipld.cid import begins_with_cid
from p2pfs.formats.problems import OBJECTS_FOLLOW
from p2pfs.gateway.common.caller_node import CallerNode, Checks
from p2pfs.gateway.common.node_client import NodeClient, Resolved
from p2pfs.gateway.s3.policy_context import HEADER_KEYS, decide_for, global_value
from p2pfs.ledger.rows import RowKey
from p2pfs.pins.verbs import Entry, Stat
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.access.policy_conditions import Value, tag_value
from p2pfs.transfers.verbs import Transfer


class AnonymousChecks(Checks):
    """The checks for one anonymous request. Reads are checked by name: by `may_show`, and by `GuardedNode`."""

    def __init__(self, node: NodeClient, request: Request) -> None:
        self._node, self._request = node, request
        self._buckets: dict[str, BucketInfo | None] = {}

    def may_show(self, name: str) -> bool:
        """Return whether a listing may contain this name and its CID."""
        if not name.startswith(SCHEME):
            return True
        bucket, _, key = name.removeprefix(SCHEME).partition("/")
        return self.allows("ListBucket", bucket, key) and self.allows("GetObject", bucket, key)

    def may_list_bucket(self, bucket: str) -> bool:
        """Return whether a list of buckets may contain this one."""
        return self.may_show(f"{SCHEME}{bucket}/")

    def authorize(
        self, action: str, bucket: str, key: str = "", version: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Raise Forbidden for any change."""
        if not action.startswith("Get"):
            raise errors.Forbidden(f"s3:{action} needs a token; log in")

    def authorize_listing(self, action: str, bucket: str, prefix: str, delimiter: str = "") -> str:
        """Allow it, since `may_show` decides on each entry."""
        return prefix

    def may_overwrite(self, bucket: str, key: str) -> bool:
        """Refuse it."""
        return False

    def allows(self, action: str, name: str, key: str) -> bool:
        """Return whether an anonymous caller may perform the action. For a listing, `key` is the prefix."""
        bucket = self.bucket(name)
        if bucket is None:
            return True

        def context(condition_key: str) -> Value:
            if condition_key in HEADER_KEYS:
                return self._request.headers.get(HEADER_KEYS[condition_key])
            if action == "ListBucket" and condition_key == "s3:prefix":
                return key
            if action == "GetObject" and condition_key.startswith("s3:existingobjecttag/"):
                (row,) = self._node.ledger.rows_at([RowKey(OBJECT, name, key)], allow_stale=True)
                return None if row is None else tag_value(to_object(row).tags, condition_key)
            return global_value(condition_key, self._request, ANONYMOUS, self._node)

        resource = name if action == "ListBucket" else f"{name}/{key}"
        decision = decide_for(self._request, bucket.policy, "", action, resource, context)
        if not any(bucket.block.values()):
            return decision is not False
        return bool(decision) and not (bucket.block.get("RestrictPublicBuckets") and policies.is_public(bucket.policy))

    def bucket(self, name: str) -> BucketInfo | None:
        """Return a bucket, which is read once."""
        if name not in self._buckets:
            # A local read is enough: the name lookup has just updated this replica, and pins must not need a quorum.
            self._buckets[name] = self._node.ledger.find_bucket(name, allow_stale=True)
        return self._buckets[name]


class GuardedNode(CallerNode):
    """A node client for one anonymous request."""

    def __init__(self, node: NodeClient, request: Request) -> None:
        self._checks = AnonymousChecks(node, request)
        super().__init__(node, request, ANONYMOUS, self._checks)

    def resolve(self, ref: str) -> Resolved:
        """Resolve a REF. Raises Forbidden even for a missing object, so that keys cannot be probed."""
        if begins_with_cid(ref):
            return super().resolve(ref)
        try:
            resolved = super().resolve(ref)
        except errors.P2pfsError:
            self._require("GetObject", ref)
            raise
        if resolved.is_object:
            self._require("GetObject", ref)
        return resolved

    def stat(self, ref: Ref) -> Stat:
        """Like `NodeClient.stat`, but raises Forbidden if the caller may not read the object."""
        if self._may_be_object(ref_text(ref)):
            self._require("GetObject", ref_text(ref))
        return super().stat(ref)

    def explain(self, ref: Ref) -> ResponseStream[Placement, Explanation]:
        """Like `NodeClient.explain`, but raises Forbidden if the caller may not read the object."""
        if self._may_be_object(ref_text(ref)):
            self._require("GetObject", ref_text(ref))
        return super().explain(ref)

    def ls(self, ref: Ref, *, recursive: bool = False) -> ResponseStream[Entry, None]:
        """List entries, omitting objects that the caller may not read, because a CID gives access to the content."""
        entries = super().ls(ref, recursive=recursive)
        if not self._may_be_object(ref_text(ref)):
            return entries
        self._require("ListBucket", ref_text(ref))
        bucket = split_name(ref_text(ref))[0]

        def readable() -> Generator[Entry]:
            yield from (it for it in entries if self._checks.allows("GetObject", bucket, it.name))

        return ResponseStream(readable())

    def transfers(self) -> list[Transfer]:
        """List transfers. Names are blanked if any bucket is restricted, because an S3 download is named by its CID."""
        transfers = super().transfers()
        if transfers and any(map(_is_restricted, self.ledger.local_buckets())):
            return [it._replace(name="") for it in transfers]
        return transfers

    def status(self) -> Status:
        """Return the status without the names and CIDs of damaged objects that may be in restricted buckets."""
        status = super().status()
        return status._replace(
            reasons=list(map(_without_objects, status.reasons)),
            problems=status.problems and [it._replace(text=_without_objects(it.text)) for it in status.problems],
            advice=status.advice and [it._replace(reason=_without_objects(it.reason)) for it in status.advice],
            lost_pins=status.lost_pins and [
                it for it in status.lost_pins if not _is_restricted(self._checks.bucket(it.name.partition("/")[0]))
            ],
        )

    def _may_be_object(self, ref: str) -> bool:
        if begins_with_cid(ref):
            return False
        try:
            return super().resolve(ref).is_object or ref.startswith(SCHEME)
        except errors.P2pfsError:
            return True

    def _require(self, action: str, ref: str) -> None:
        if split_version(ref)[1] is not None:
            self.require_token("older versions of objects")
        bucket, _, key = ref.removeprefix(SCHEME).partition("/")
        if not self._checks.allows(action, bucket, key):
            raise errors.Forbidden(f"the public access block or the policy of the bucket {bucket} denies anonymous "
                                   f"s3:{action}; send a token")


def _without_objects(text: str) -> str:
    return text.partition(OBJECTS_FOLLOW)[0]


def _is_restricted(bucket: BucketInfo | None) -> bool:
    return bucket is not None and bool(bucket.policy or any(bucket.block.values()))
