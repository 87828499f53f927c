"""The API's routes for buckets and their settings. They write the same rows as S3, by the same rules."""

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import BucketInfo
from p2pfs.buckets.transactions import write_bucket
from p2pfs.gateway.api.bucket_details import BucketDetails, BucketEncryption, BucketLock, access_of, describe, revisions
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Parameter, Route
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.default_encryption import set_default_encryption
from p2pfs.gateway.http.conditional import check_revision, revision_of
from p2pfs.gateway.s3.handlers.access_control import read_policy
from p2pfs.gateway.s3.policy_context import HEADER_KEYS, decide_for, global_value
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats import checks, cors_rules, encryption_config, lifecycle_rules, object_lock_xml, setting_warnings
from p2pfs.s3_formats.access import public_access
from p2pfs.s3_formats.access.policies import LISTINGS
from p2pfs.s3_formats.access.policy_conditions import Value
from p2pfs.s3_formats.access.public_access import public_policy
from p2pfs.s3_formats.checks import check_bucket_name
from p2pfs.s3_formats.lifecycle_rules import LifecycleRule
from p2pfs.s3_formats.xml_documents import document
from p2pfs.units import format_size

PAGE_SIZE = 100
NO_REVISION = "none"
REVISION = Parameter("revision", str, f"the setting's entry in `revisions`, or `{NO_REVISION}`: 412 if it has another")
_REVISED = (DRY_RUN, REVISION)
_DETAIL_ACTIONS = (
    "GetBucketAcl", "GetBucketVersioning", "GetBucketObjectLockConfiguration", "GetBucketPolicyStatus",
    "GetLifecycleConfiguration", "GetEncryptionConfiguration", "GetBucketWebsite", "GetBucketPublicAccessBlock",
)
"""What an S3 client would need to learn a bucket's details, besides the listings."""
_EVERYDAY_ACTIONS = {"GetObject": "/file", "PutObject": "/file", "ListBucket": "", "PutBucketPolicy": ""}
"""Each with what follows the bucket in a resource that it is tried on."""
_SETTING_NAMES = {
    "versioning": "versioning", "lock": "Object Lock", "quota": "quota", "lifecycle": "lifecycle rules",
    "policy": "policy", "acl": "ACL", "block": "public access block", "ownership": "ownership controls",
    "cors": "CORS rules", "tags": "tags", "encryption": "default encryption", "website": "website configuration",
    "notification_spellings": "notification filters",
}
"""Any other setting is shown by the name of its field."""


class BucketPage(NamedTuple):
    """One page of buckets, by name."""

    buckets: list[BucketDetails]
    next: str | None
    """The value to pass as `after` to get the next page; null on the last page."""


class BucketChange(NamedTuple):
    """The result of changing or deleting a bucket."""

    bucket: BucketDetails
    """The bucket after the change; after a dry run or a deletion, as it was before."""
    lost: list[str]
    """What is lost, exposed or cannot be undone, in sentences."""
    dry_run: bool


class NewBucket(NamedTuple):
    """A bucket to create."""

    name: str
    lock: bool = False
    """Enable Object Lock, and so versioning."""
    versioning: bool = False


class BucketDocument(NamedTuple):
    """A policy or a CORS configuration."""

    text: str
    """The JSON that `aws s3api` takes, or empty for none."""
    revision: str
    """A change must repeat it, and gets 412 if the document is no longer the same."""


class Quota(NamedTuple):
    """A bucket's quota."""

    bytes: int
    """0 removes it."""


class Versioning(NamedTuple):
    """A bucket's versioning."""

    status: Literal["enabled", "suspended"]


class Access(NamedTuple):
    """Whether anyone may get a bucket's objects through S3."""

    access: Literal["public", "private"]
    replace: bool = False
    """Discard a policy or an ACL that an S3 client set."""


class RedundancySetting(NamedTuple):
    """How a bucket stores objects."""

    setting: str
    """`K+M`, `off` for replicas, or `default` for the cluster's setting."""
    convert: bool = False
    """Also convert the existing objects, in the background."""


_Planned = tuple[list[str], Mapping[str, object]]
"""What a change would lose, and the new settings."""


def _read(call: ApiCall) -> BucketInfo:
    """Read the bucket in the path. One that the caller may not see is reported like a missing one."""
    name = call.path_arg
    bucket = call.ctx.node.ledger.find_bucket(name)
    if bucket is None or not _may_show(call, name):
        raise errors.NotFound(f"there is no bucket {name[:63]!r}")
    return bucket


def _may_show(call: ApiCall, bucket: str) -> bool:
    node = call.ctx.node
    if not node.checks.may_list_bucket(bucket):
        return False
    return not node.principal.is_limited or (
        all(node.checks.may(action, bucket) for action in _DETAIL_ACTIONS)
        and all(node.checks.may_list_all(action, bucket) for action in LISTINGS)
    )


def _list(call: ApiCall) -> BucketPage:
    backend, limit = Backend(call.ctx.node), call.query.get("limit", PAGE_SIZE)
    after: str = call.query.get("after", "")
    visible: list[BucketInfo] = []
    while len(visible) <= limit and (page := backend.buckets(after, limit + 1)):
        visible += [it for it in page if _may_show(call, it.name)]
        after = page[-1].name
    last = visible[limit - 1].name if len(visible) > limit else None
    return BucketPage([describe(call.ctx, it) for it in visible[:limit]], last)


def _create(call: ApiCall) -> BucketDetails:
    check_bucket_name(call.body.name)
    lock_header = {"x-amz-bucket-object-lock-enabled": str(call.body.lock)}
    call.ctx.node.checks.authorize("CreateBucket", call.body.name, headers=lock_header)
    backend, bucket = Backend(call.ctx.node), BucketInfo(call.body.name, 0, call.ctx.node.ledger.stamp_ms())
    if call.body.versioning and not call.body.lock:
        call.ctx.node.checks.authorize("PutBucketVersioning", bucket.name)
        bucket = bucket.replace(versioning="Enabled")
    backend.create_bucket(bucket.with_object_lock() if call.body.lock else bucket)
    return describe(call.ctx, backend.bucket(bucket.name))


def _delete(call: ApiCall) -> BucketChange:
    bucket = _read(call)
    details = describe(call.ctx, bucket)
    if details.objects or details.versions:
        raise errors.Refused(
            f"{bucket.name} is not empty (objects: {details.objects}; older versions and delete markers: "
            f"{details.versions}; {format_size(details.bytes)}); delete those first"
        )
    lost = [f"The empty bucket {bucket.name} will be deleted."]
    titles = _SETTING_NAMES | {name: name for name in bucket.settings if name not in _SETTING_NAMES}
    if settings := [title for name, title in titles.items() if name in bucket.settings]:
        lost.append(f"Its settings will be lost: {', '.join(settings)}.")
    if details.uploads:
        lost.append(f"Its unfinished uploads will be lost: {details.uploads}, with {format_size(details.bytes)}.")
    if not call.is_dry_run:
        node = call.ctx.node
        Backend(node).delete_bucket(bucket.name, lambda: node.checks.authorize("DeleteBucket", bucket.name))
    return BucketChange(details, lost, call.is_dry_run)


def _check_unchanged(call: ApiCall, bucket: BucketInfo, setting: str, subject: str) -> None:
    if seen := call.query.get(REVISION.name):
        check_revision(seen, revisions(call.ctx, bucket).get(setting, NO_REVISION), subject)


def _update(plan: Callable[[ApiCall, BucketInfo], _Planned]) -> Callable[[ApiCall], BucketChange]:
    """Make a handler that changes settings as `plan` says, except in a dry run. It plans again if they change."""
    def handle(call: ApiCall) -> BucketChange:
        lost: list[str] = []

        def decide(bucket: BucketInfo) -> dict[str, object]:
            lost[:], settings = plan(call, bucket)
            checks.check_size(write_bucket(bucket.replace(**settings)))  # so that a dry run fails too
            return dict(settings)

        bucket = _read(call)
        if call.is_dry_run:
            decide(bucket)
        else:
            Backend(call.ctx.node).change_bucket(bucket.name, decide)
            bucket = Backend(call.ctx.node).bucket(bucket.name)  # a new policy may hide it from `_read`
        return BucketChange(describe(call.ctx, bucket), lost, call.is_dry_run)

    return handle


@_update
def _set_quota(call: ApiCall, bucket: BucketInfo) -> _Planned:
    _check_unchanged(call, bucket, "quota", "the quota")
    used = describe(call.ctx, bucket).bytes
    lost = [f"The bucket already holds {format_size(used)}. That stays, but uploads will be refused."]
    return lost if 0 < call.body.bytes <= used else [], {"quota": call.body.bytes}


@_update
def _set_versioning(call: ApiCall, bucket: BucketInfo) -> _Planned:
    status = call.body.status.capitalize()
    checks.check_versioning(bucket, status)
    return setting_warnings.of_versioning(bucket, status), {"versioning": status}


@_update
def _set_lock(call: ApiCall, bucket: BucketInfo) -> _Planned:
    _check_unchanged(call, bucket, "lock", "Object Lock")
    checks.check_lock(bucket)
    retention = [(name.capitalize(), value) for name, value in call.body._asdict().items() if value is not None]
    lock = object_lock_xml.read_configuration(document("ObjectLockConfiguration", [
        ("ObjectLockEnabled", "Enabled"), ("Rule", [("DefaultRetention", retention)] if retention else None),
    ]))
    return setting_warnings.of_lock(bucket, lock), {"lock": lock}


@_update
def _set_access(call: ApiCall, bucket: BucketInfo) -> _Planned:
    _check_unchanged(call, bucket, "access", "the policy or the ACL")
    lost = []
    policy = public_policy(bucket.name) if call.body.access == "public" else ""
    public_access.check_policy(bucket, policy)
    if policy and bucket.block.get("RestrictPublicBuckets"):
        raise errors.Refused("the bucket's public access block has RestrictPublicBuckets, so it would stay private")
    if access_of(bucket) == "custom":
        if not call.body.replace:
            raise errors.Refused(f"{bucket.name} has a policy or an ACL from an S3 client; `replace` discards it")
        if bucket.policy:
            lost.append(f"The bucket's policy will be discarded, with all that it allows and denies: {bucket.policy}")
        if bucket.acl:
            call.ctx.node.checks.authorize("PutBucketAcl", bucket.name)
            lost.append(f"The bucket's ACL, {bucket.acl}, will be discarded.")
    settings = {"policy": policy, "acl": ""}
    if public_access.honours_object_acls(bucket.replace(acl="")):
        call.ctx.node.checks.authorize("PutBucketOwnershipControls", bucket.name)
        lost.append("The ACLs of its objects will have no effect any more.")
        settings["ownership"] = ""
    if policy:
        lost.append(f"Anyone who can reach the S3 endpoint will be able to download every object in {bucket.name}.")
    elif public_access.may_be_public(bucket):
        lost.append(setting_warnings.NO_LONGER_PUBLIC)
    return lost, settings


def _get_document(action: str, text_of: Callable[[BucketInfo], str]) -> Callable[[ApiCall], BucketDocument]:
    def handle(call: ApiCall) -> BucketDocument:
        bucket = _read(call)
        call.ctx.node.checks.authorize(action, bucket.name)
        return BucketDocument(text := text_of(bucket), revision_of(text))

    return handle


def _new_document(call: ApiCall, current: str, subject: str) -> bytes:
    """Return the document that is to replace `current`, or nothing if that is to be removed."""
    new: BucketDocument = call.body
    check_revision(new.revision, revision_of(current), subject)
    return new.text.strip().encode("utf-8", "surrogatepass")


@_update
def _set_policy(call: ApiCall, bucket: BucketInfo) -> _Planned:
    if not (body := _new_document(call, bucket.policy, "the policy")):
        call.ctx.node.checks.authorize("DeleteBucketPolicy", bucket.name)
        return setting_warnings.of_policy(bucket, ""), {"policy": ""}
    policy = read_policy(call.ctx.node, bucket.name, body)
    public_access.check_policy(bucket, policy)
    return [*_lockout(call, bucket, policy), *setting_warnings.of_policy(bucket, policy)], {"policy": policy}


def _lockout(call: ApiCall, bucket: BucketInfo, policy: str) -> list[str]:
    """Warn if a policy begins to deny everyday requests that arrive as this one has."""
    ctx, request = call.ctx, call.ctx.request

    def context(name: str) -> Value:
        header = HEADER_KEYS.get(name)
        return request.headers.get(header) if header else global_value(name, request, ctx.principal, ctx.node)

    def denies(text: str, action: str) -> bool:
        resource = bucket.name + _EVERYDAY_ACTIONS[action]
        return bool(text) and decide_for(request, text, ctx.principal.access_key, action, resource, context) is False

    denied = [it for it in _EVERYDAY_ACTIONS if denies(policy, it) and not denies(bucket.policy, it)]
    origin = f"over {'HTTPS' if request.is_secure else 'plain HTTP'} from {request.remote_addr or 'an unknown address'}"
    return [
        f"This policy denies {', '.join(denied)} to requests like yours, which reach the node {origin}. S3 clients and "
        "console logins with an access key that connect so will be locked out. A login with a token can undo it."
    ] if denied else []


@_update
def _set_cors(call: ApiCall, bucket: BucketInfo) -> _Planned:
    body = _new_document(call, cors_rules.to_text(bucket.cors), "the CORS configuration")
    rules = cors_rules.parse(body) if body else []
    return setting_warnings.of_cors(bucket, rules), {"cors": rules}


def _set_redundancy(call: ApiCall) -> BucketChange:
    bucket = _read(call)
    policy = call.ctx.node.bucket_parity(bucket.name, call.body.setting)
    if call.body.convert:
        replicas = None if policy.parity else policy.replicas
        call.ctx.node.convert(f"{SCHEME}{bucket.name}", parity=policy.parity, replicas=replicas)
    return BucketChange(describe(call.ctx, bucket), [], False)


def _set_encryption(call: ApiCall) -> BucketChange:
    bucket, (algorithm, key) = _read(call), call.body
    _check_unchanged(call, bucket, "encryption", "the default encryption")
    replaced = ("sse", "key", "key_id", *(("bucket_key",) if algorithm == "off" else ()))
    setting = {name: value for name, value in bucket.encryption.items() if name not in replaced}
    if algorithm != "off":
        setting |= encryption_config.new_default(algorithm, key or "")
    elif key:
        raise errors.UsageError("a master key can be named only for aws:kms")
    lost = setting_warnings.of_encryption(bucket, algorithm != "off")
    if not call.is_dry_run:
        set_default_encryption(call.ctx.node, Backend(call.ctx.node), bucket, setting)
    return BucketChange(describe(call.ctx, _read(call)), lost, call.is_dry_run)


@_update
def _put_rule(call: ApiCall, bucket: BucketInfo) -> _Planned:
    _check_unchanged(call, bucket, f"lifecycle/{call.body.id}", "the rule")
    rules = lifecycle_rules.with_rule(bucket.lifecycle, call.body)
    lost = lifecycle_rules.losses(call.body, bucket.versioning == "Enabled")
    if len(rules) == len(bucket.lifecycle):
        lost.append(f"This replaces the rule {call.body.id}.")
    return lost, {"lifecycle": rules}


@_update
def _delete_rule(call: ApiCall, bucket: BucketInfo) -> _Planned:
    rule_id = call.query["id"]
    rules = [it for it in bucket.lifecycle if it["id"] != rule_id]
    if len(rules) == len(bucket.lifecycle):
        raise errors.NotFound(f"{bucket.name} has no lifecycle rule {rule_id[:255]!r}")
    _check_unchanged(call, bucket, f"lifecycle/{rule_id}", "the rule")
    return [f"The rule {rule_id} will be removed."], {"lifecycle": rules}


def _change(
    method: str, path: str, handler: Callable[[ApiCall], BucketChange], summary: str, body: type | None = None,
    parameters: tuple[Parameter, ...] = (DRY_RUN,), action: str = "",
) -> Route:
    """`action` is what an access key needs for the change. Without one, S3 has no such operation."""
    def handle(call: ApiCall) -> BucketChange:
        if action:
            call.ctx.node.checks.authorize(action, _read(call).name)
        return handler(call)

    return Route(
        method, f"buckets/{{bucket}}{path}", Right.ADMINISTER, handle, summary, BucketChange, parameters,
        json_body=body, admits_keys=bool(action),
    )


ROUTES = (
    Route("GET", "buckets", Right.READ, _list, "buckets with their usage and settings, paginated", BucketPage, (
        Parameter("limit", int, f"page size; default {PAGE_SIZE}", minimum=1, maximum=500),
        Parameter("after", str, "the `next` value of the previous page"),
    ), admits_keys=True),
    Route("POST", "buckets", Right.STORE, _create, "create a bucket", BucketDetails, status=201, json_body=NewBucket,
          admits_keys=True),
    Route("GET", "buckets/{bucket}", Right.READ, lambda call: describe(call.ctx, _read(call)),
          "a bucket's usage and settings", BucketDetails, admits_keys=True),
    _change("DELETE", "", _delete, "delete an empty bucket", action="DeleteBucket"),
    _change("PUT", "/quota", _set_quota, "set or remove the quota", Quota, _REVISED),
    _change("PUT", "/versioning", _set_versioning, "enable or suspend versioning", Versioning,
            action="PutBucketVersioning"),
    _change("PUT", "/lock", _set_lock, "enable Object Lock, and set its default retention", BucketLock, _REVISED,
            action="PutBucketObjectLockConfiguration"),
    _change("PUT", "/access", _set_access, "make the bucket public or private", Access, _REVISED,
            action="PutBucketPolicy"),
    Route("GET", "buckets/{bucket}/policy", Right.ADMINISTER, _get_document("GetBucketPolicy", lambda it: it.policy),
          "the policy", BucketDocument, admits_keys=True),
    _change("PUT", "/policy", _set_policy, "replace or remove the policy", BucketDocument, action="PutBucketPolicy"),
    Route("GET", "buckets/{bucket}/cors", Right.ADMINISTER,
          _get_document("GetBucketCORS", lambda it: cors_rules.to_text(it.cors)), "the CORS rules", BucketDocument,
          admits_keys=True),
    _change("PUT", "/cors", _set_cors, "replace or remove the CORS rules", BucketDocument, action="PutBucketCORS"),
    _change("PUT", "/redundancy", _set_redundancy, "choose parity or replicas", RedundancySetting, ()),
    _change("PUT", "/encryption", _set_encryption, "set or remove the default encryption", BucketEncryption,
            _REVISED, action="PutEncryptionConfiguration"),
    _change("POST", "/lifecycle", _put_rule, "add a lifecycle rule, or replace the one with its ID", LifecycleRule,
            _REVISED, action="PutLifecycleConfiguration"),
    _change("DELETE", "/lifecycle", _delete_rule, "remove a lifecycle rule",
            parameters=(Parameter("id", str, "the rule's ID", is_required=True), *_REVISED),
            action="PutLifecycleConfiguration"),
)
