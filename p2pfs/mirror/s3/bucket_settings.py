"""Reads a bucket's settings with the gateway's parsers. The result never grants or expires more than the original.

While a key `a` has a version or a delete marker, no listing shows `a/b`, whatever its prefix, delimiter or marker. Any
key could hide others, so only a total can reveal them. MinIO's scanner counts in the background, and may be behind.
"""

import contextlib
import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple
from xml.etree.ElementTree import Element, tostring

from p2pfs.buckets import lifecycle
from p2pfs.buckets.encryption import SSE_S3
from p2pfs.buckets.names import NAME_RULE, is_bucket_name
from p2pfs.buckets.object_lock import AFTER_HOLD, DAY_MS
from p2pfs.buckets.rows import BucketInfo, dump_value
from p2pfs.mirror.omissions import ACCOUNT_BLOCK, DEFAULT_EVENT_HOLDS, WIDER_DENIES, Omissions
from p2pfs.mirror.s3.http_client import UNREADABLE, Failed, Server, Strings
from p2pfs.mirror.s3.listing import Keys, Version
from p2pfs.s3_formats import cors_rules, encryption_config, lifecycle_xml, object_lock_xml
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.access.public_access import BLOCK_SETTINGS, read_ownership
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.object_lock_xml import HOLD, MODE, UNTIL
from p2pfs.s3_formats.website_config import read_website
from p2pfs.s3_formats.xml_documents import MAX_BUCKET_TAGS, flag_at, read, read_tagging, read_versioning, value_at

NOT_CONFIGURED = frozenset((
    "NoSuchBucketPolicy", "NoSuchCORSConfiguration", "NoSuchLifecycleConfiguration", "NoSuchObjectLockConfiguration",
    "NoSuchObjectLegalHold", "NoSuchPublicAccessBlockConfiguration", "NoSuchTagSet", "NoSuchTagSetError",
    "NoSuchWebsiteConfiguration", "ObjectLockConfigurationNotFoundError", "OwnershipControlsNotFoundError",
    "ReplicationConfigurationNotFoundError", "ServerSideEncryptionConfigurationNotFoundError", "NotImplemented",
))
"""The errors that mean that there is no such setting."""
_BARE_404 = "lifecycle", "cors", "website"
"""Garage gives no code when these are absent. None of them protects anything."""
_OTHER_ACTIONS = "Transition", "NoncurrentVersionTransition", "DelMarkerExpiration", "ExpiredObjectAllVersions"
_NOT_KEPT = {
    "notification": ("NotificationConfiguration", "*", "notification rules"),
    "replication": ("ReplicationConfiguration", "Rule", "replication rules"),
    "logging": ("BucketLoggingStatus", "LoggingEnabled/TargetBucket", "access logging"),
    "uploads": ("ListMultipartUploadsResult", "Upload", "unfinished uploads, counted up to 1000 a bucket"),
}
"""By subresource: the root element, the elements to count, and their name for users."""
_AMAZON_ONLY = {
    "inventory": ("ListInventoryConfigurationsResult", "InventoryConfiguration", "inventories"),
    "analytics": ("ListBucketAnalyticsConfigurationResult", "AnalyticsConfiguration", "analyses of storage classes"),
    "metrics": ("ListMetricsConfigurationsResult", "MetricsConfiguration", "request metrics"),
    "intelligent-tiering": (
        "ListIntelligentTieringConfigurationsOutput", "IntelligentTieringConfiguration", "archive tiers"
    ),
    "requestPayment": ("RequestPaymentConfiguration", "Payer[.='Requester']", "charges to requesters"),
    "accelerate": ("AccelerateConfiguration", "Status[.='Enabled']", "transfer acceleration"),
}
ACCOUNT_INFO = "minio/admin/v3/accountinfo"
"""Unlike the rest of the admin API, it needs no permission. It has the buckets that the key may use."""


def read_bucket(server: Server, account: MinioAccount, name: str, at_ms: int, omissions: Omissions) -> BucketInfo:
    """Return a bucket's settings. This fails if one that p2pfs would keep cannot be read."""
    if not is_bucket_name(name):
        raise Failed(f"p2pfs does not allow its name: {NAME_RULE}")
    settings = {}
    translator = Translator(name)
    for subresource, (field, translate) in translator.table().items():
        try:
            if body := _document(server, name, subresource):
                settings[field] = server.run(translate, body)
        except UNREADABLE as error:
            raise Failed(f"its setting `{subresource}` cannot be read: {error}") from None
    for subresource in ("acl", *_NOT_KEPT, *(_AMAZON_ONLY if server.is_amazon else ())):
        try:
            if body := _document(server, name, subresource):
                server.run(translator.count, subresource, body)
        except UNREADABLE as error:
            if isinstance(error, Failed) and error.is_throttled:
                raise
            omissions.add("settings that cannot be read, and would not be kept", f"{name} {subresource}")
    for kind, detail in translator.omitted:
        omissions.add(kind, f"{name} {detail}".strip())
    if server.is_minio and (facts := account.facts(name)):
        settings["quota"] = facts.quota_bytes
    elif server.is_minio:
        omissions.add("quotas, which cannot be read", name)
    info = BucketInfo(name, 0, at_ms, **settings)
    if server.is_amazon and policies.is_public(info.policy) and not info.block.get("RestrictPublicBuckets"):
        omissions.add(ACCOUNT_BLOCK, name)
    return info


def has_grants(acl: Element) -> bool:
    """Return whether an AccessControlPolicy names someone other than the owner."""
    return any(
        value_at(it, "URI") or value_at(it, "EmailAddress") or value_at(it, "ID") not in ("", value_at(acl, "Owner/ID"))
        for it in acl.iterfind("AccessControlList/Grant/Grantee")
    )


def _document(server: Server, bucket: str, subresource: str) -> bytes:
    try:
        body = server.get(bucket, {subresource: ""})
    except Failed as error:
        if error.code in NOT_CONFIGURED or (subresource in _BARE_404 and error.status == 404 and not error.code):
            return b""
        raise
    # A server that does not know the subresource may list the bucket instead.
    return b"" if body.startswith(b"<") and b"<ListBucketResult" in body[:100] else body


class Translator:
    """Turns the documents of one bucket into its fields. The methods raise S3Error and Failed."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        self.omitted: list[tuple[str, str]] = []
        """The kind of each thing that was left out, and which it was."""

    def table(self) -> dict[str, tuple[str, Callable[[bytes], Any]]]:
        """Return the field and the parser of each subresource."""
        return {
            "versioning": ("versioning", self.versioning), "object-lock": ("lock", self.lock),
            "encryption": ("encryption", self.encryption), "policy": ("policy", self.policy),
            "publicAccessBlock": ("block", _block), "ownershipControls": ("ownership", _ownership),
            "lifecycle": ("lifecycle", self.lifecycle), "cors": ("cors", self._optional("CORS", cors_rules.read_rules)),
            "tagging": ("tags", self._optional("tags", lambda it: read_tagging(it, MAX_BUCKET_TAGS))),
            "website": ("website", self._optional("website", read_website)),
        }

    def count(self, subresource: str, body: bytes) -> None:
        """Note what is in a setting that is never kept."""
        if subresource != "acl":
            root, path, kind = (_NOT_KEPT | _AMAZON_ONLY)[subresource]
            found = (it for it in read(body, root).iterfind(path) if len(it) or it.text or path == "*")
            self.omitted += ((kind, value_at(it, "Key")) for it in found)
        elif has_grants(read(body, "AccessControlPolicy")):
            self.omitted.append(("ACL grants of buckets", ""))

    def versioning(self, body: bytes) -> str:
        """Return the status, without MFA delete and MinIO's exclusions."""
        root = read(body, "VersioningConfiguration")
        for option in [it for it in root if it.tag != "Status"]:
            root.remove(option)
            if len(option) or option.text not in (None, "Disabled", "false"):
                self.omitted.append(("options of versioning", option.tag))
        return read_versioning(tostring(root)) if value_at(root, "Status") else ""

    def lock(self, body: bytes) -> dict[str, Any]:
        """Return the default lock. An event hold becomes a retention of at least its duration."""
        root = read(body, "ObjectLockConfiguration")
        for rule in root.iterfind("Rule/DefaultRetention[DefaultEventHold]"):
            self.omitted.append((DEFAULT_EVENT_HOLDS, ""))
            periods = (max_days(value_at(it, "Days"), value_at(it, "Years")) for it in (rule, *rule))
            rule[:] = [*rule.iterfind("Mode"), _element("Days", min(object_lock_xml.MAX_DAYS, max(periods)))]
        return object_lock_xml.read_configuration(tostring(root))

    def encryption(self, body: bytes) -> dict[str, Any]:
        """Return the default encryption. An unsupported one must not end as none."""
        try:
            return encryption_config.from_xml(body)
        except S3Error as error:
            if not len(read(body, encryption_config.ROOT)):
                return {}
            self.omitted.append(("default encryptions, replaced by SSE-S3", f"({error.message})"))
            return {"sse": SSE_S3}

    def lifecycle(self, body: bytes) -> list[lifecycle.Rule]:
        """Return the rules. An unsupported action is left out alone, and anything else with its whole rule."""
        rules = []
        for number, item in enumerate(read(body, "LifecycleConfiguration").iterfind("Rule"), 1):
            name = value_at(item, "ID") or f"rule-{number}"
            for parent in (item, *item.iterfind("Expiration")):
                for action in [it for it in parent if it.tag in _OTHER_ACTIONS]:
                    parent.remove(action)
                    if action.text != "false":
                        self.omitted.append(("lifecycle actions", f"{name} ({action.tag})"))
            try:
                (rule,) = lifecycle_xml.read_rules(b"<LifecycleConfiguration>%b</LifecycleConfiguration>" % _xml(item))
                rules.append(lifecycle.pack(rule | {"id": name}))
            except S3Error as error:
                self.omitted.append(("lifecycle rules", f"{name} ({error.message})"))
        return rules

    def policy(self, body: bytes) -> str:
        """Return the policy with every Deny, and with each Allow that means the same here."""
        try:
            document = json.loads(body, object_hook=_sorted)
            listed = document["Statement"] if isinstance(document["Statement"], list) else [document["Statement"]]
            frame = {name: document[name] for name in ("Version", "Id") if name in document}
            statements = [{**it} for it in listed]
        except (ValueError, TypeError, KeyError, RecursionError):
            raise Failed("it is not a policy") from None
        kept = [found for number, it in enumerate(statements, 1) if (found := self._statement(frame, it, number))]
        return dump_value(frame | {"Statement": kept}) if kept else ""

    def _statement(self, frame: dict[str, Any], statement: dict[str, Any], number: int) -> dict[str, Any] | None:
        is_allow, principal = statement.get("Effect") == "Allow", statement.get("Principal")
        name = str(statement.get("Sid") or f"statement {number}")
        # An access key here may have the name of a user there, and belong to someone else.
        if not is_allow or principal in ("*", {"AWS": "*"}, {"AWS": ["*"]}):
            with contextlib.suppress(S3Error):
                policies.validate(text := dump_value(frame | {"Statement": statement}), self._bucket, lambda _: None)
                if is_allow or not policies.exempts_callers(text):
                    return statement
        if is_allow:
            self.omitted.append(("policy statements that allow something unsupported, or name users", name))
            return None
        # In a stored Deny, what cannot be evaluated counts as a match.
        kept = statement
        if principal != "*" and not (isinstance(principal, dict) and principal.keys() == {"AWS"}):
            kept = {field: it for field, it in statement.items() if field != "NotPrincipal"} | {"Principal": "*"}
        text = dump_value(frame | {"Statement": kept})
        is_wider = kept != statement or not policies.can_evaluate(text) or policies.exempts_callers(text)
        kind = WIDER_DENIES if is_wider else "the exact meaning of policy statements that deny, so review them"
        self.omitted.append((kind, name))
        return kept

    def _optional(self, setting: str, parse: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
        def translate(body: bytes) -> Any:
            try:
                return parse(body)
            except S3Error as error:
                self.omitted.append(("unsupported settings", f"{setting} ({error.message})"))
                return None

        return translate


def _element(tag: str, value: object) -> Element:
    (element := Element(tag)).text = str(value)
    return element


def _xml(item: Element) -> bytes:
    return tostring(item).replace(b"\r", b"&#13;")  # or a prefix would change when it is parsed again


def _sorted(fields: dict[str, Any]) -> dict[str, Any]:
    """MinIO returns the lists of a policy in another order each time."""
    return {
        name: sorted(it) if isinstance(it, list) and all(isinstance(text, str) for text in it) else it
        for name, it in sorted(fields.items())
    }


def _block(body: bytes) -> dict[str, bool]:
    root = read(body, "PublicAccessBlockConfiguration")
    return {name: flag_at(root, name) for name in BLOCK_SETTINGS}


def _ownership(body: bytes) -> str:
    return read_ownership(value_at(read(body, "OwnershipControls"), "Rule/ObjectOwnership"))


# --- locks --------------------------------------------------------------------------------------------
# Reads a version's lock from the headers of its source. The result is never weaker than the original.

_PREFIX = "x-amz-object-lock-"
EVENT_HOLD, _DAYS, _YEARS = (f"{_PREFIX}event-hold{it}" for it in ("", "-duration-days", "-duration-years"))


def lock_of(version: Version, headers: Strings, now_ms: int) -> dict[str, Any]:
    """Return the lock that the headers show. Raises Failed, S3Error."""
    fields = {name: it for name, it in headers.items() if it and name.startswith(_PREFIX)}
    if unknown := fields.keys() - {MODE, UNTIL, HOLD, EVENT_HOLD, _DAYS, _YEARS}:
        raise Failed(f"it has a kind of lock that p2pfs does not know: {min(unknown)[:80]}")
    if fields.get(EVENT_HOLD, "OFF") == "OFF":
        return object_lock_xml.from_headers(fields, 0)
    past = {UNTIL: object_lock_xml.format_date(max(1, version.at))}
    lock = object_lock_xml.from_headers(past | fields, 0)
    # A date that only follows the clock would change the row in each round. The extra day covers the skew.
    days = max_days(fields.get(_DAYS, ""), fields.get(_YEARS, "")) + 1
    if lock["until"] <= now_ms + days * DAY_MS:
        lock = object_lock_xml.from_headers(fields | past, 0)
    return lock | {"hold": True, AFTER_HOLD: days}


def max_days(days: str, years: str) -> int:
    """Return the most days that a period can have; either text may be empty. Raises Failed."""
    if not re.fullmatch("[0-9]{0,5} [0-9]{0,3}", f"{days} {years}"):
        raise Failed("the duration of its event hold is invalid")
    return max(int(days or 0), 366 * int(years or 0))


# --- minio account -------------------------------------------------------------------------------------
# Reads MinIO's quota of each bucket, and its own count, which includes the keys that it hides.

class Total(NamedTuple):
    """The keys of a bucket, also the deleted ones that have versions, and the size of all versions."""

    keys: int = 0
    bytes: int = 0

    def plus(self, page: Keys) -> Total:
        """Add a page of a listing."""
        return Total(self.keys + len(page), self.bytes + sum(it.size for versions in page.values() for it in versions))


class BucketFacts(NamedTuple):
    """What the account's information says of a bucket."""

    total: Total
    quota_bytes: int


class MinioAccount:
    """The account's information, which is read once for each round."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._buckets: dict[str, BucketFacts] | None = None
        self.why_none = "it has no count"

    def facts(self, bucket: str) -> BucketFacts | None:
        """Return None if the server does not tell; see `why_none`. Raises Failed if it throttles."""
        if self._buckets is None:
            try:
                self._buckets = self._server.run(parse_account, self._server.get(ACCOUNT_INFO))
            except Failed as error:
                if error.is_throttled:
                    raise
                self._buckets, self.why_none = {}, str(error)
        return (self._buckets or {}).get(bucket)


def parse_account(body: bytes) -> dict[str, BucketFacts]:
    """Parse the account's information. Raises Failed."""
    try:
        buckets = {
            it["name"]: BucketFacts(Total(it["objects"], it["size"]), _quota_bytes(it.get("details") or {}))
            for it in json.loads(body)["Buckets"] or ()
        }
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise Failed("its account information is malformed") from None
    if not all(type(it) is int and 0 <= it < 2**63 for total, quota in buckets.values() for it in (*total, quota)):
        raise Failed("its account information has an invalid number")
    return buckets


def _quota_bytes(details: dict[str, Any]) -> Any:
    quota = details.get("quota") or {}
    return quota.get("size") or quota.get("quota", 0)  # the field was renamed
