"""Turns a bucket's section of an `apply` file into its fields, with the same parsers and checks as S3."""

import json
import re
from collections.abc import Callable, Collection, Iterator

from p2pfs import errors, units
from p2pfs.admin.verbs import DOCUMENTS, NONE
from p2pfs.buckets import lifecycle
from p2pfs.buckets.encryption import SSE_KMS, SSE_S3
from p2pfs.buckets.rows import BucketInfo
from p2pfs.buckets.transactions import write_bucket
from p2pfs.s3_formats import (
    checks,
    cors_rules,
    encryption_config,
    lifecycle_rules,
    lifecycle_xml,
    notification_xml,
    object_lock_xml,
    setting_warnings,
)
from p2pfs.s3_formats.access import policies, public_access
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.website_config import read_website
from p2pfs.s3_formats.xml_documents import MAX_BUCKET_TAGS, Fields, document, parse_json, read_tagging, to_xml

_ON, _OFF = ("on", "yes", "true", "enabled"), ("off", "no", "false", "disabled", "suspended", NONE)
_RETENTION = re.compile(r"(governance|compliance)\s+([0-9]{1,6}) ?(d|days?|y|years?)")


class DeclaredBucket:
    """A bucket that takes on the settings of its section."""

    def __init__(self, bucket: BucketInfo, role_of: Callable[[str], str | None], webhooks: Collection[str]) -> None:
        """`role_of` looks up an access key that a policy names."""
        self.bucket = bucket
        self._role_of, self._webhooks = role_of, webhooks
        self._is_unversioned = False

    def set(self, name: str, text: str) -> bool:
        """Take on a setting, in the order of `SETTINGS`, and return whether it differed. Raises UsageError."""
        parse = {
            "versioning": self._versioning, "lock": self._lock, "quota": _quota, "encryption": self._encryption,
            "policy": self._policy, "cors": _cors, "lifecycle": _lifecycle, "website": _website,
            "notifications": self._notifications, "tags": _tags,
        }[name]
        try:
            before, self.bucket = self.bucket, self.bucket.replace(**parse(NONE if text.lower() == NONE else text))
            checks.check_size(write_bucket(self.bucket))
        except (S3Error, errors.UsageError) as error:
            raise errors.UsageError(f"{name}: {error.message if isinstance(error, S3Error) else error}") from None
        return bool(json.loads(before.value()) != json.loads(self.bucket.value()))

    def _versioning(self, text: str) -> Fields:
        if text.lower() not in _ON + _OFF:
            raise errors.UsageError("give on or off")
        self._is_unversioned = text.lower() in _OFF
        status = self.bucket.versioning and "Suspended" if self._is_unversioned else "Enabled"
        checks.check_versioning(self.bucket, status)
        return {"versioning": status}

    def _lock(self, text: str) -> Fields:
        if text.lower() in _OFF:
            if self.bucket.lock:
                raise errors.UsageError("Object Lock cannot be turned off; `on` ends its default retention")
            return {}
        if not (match := _RETENTION.fullmatch(text.lower())) and text.lower() not in _ON:
            raise errors.UsageError("give on, or a default retention such as governance 30d or compliance 1y")
        if self._is_unversioned:
            raise errors.UsageError("Object Lock needs versioning")
        retention = match and [("Mode", match[1].upper()), ("Days" if match[3][0] == "d" else "Years", match[2])]
        body = document("ObjectLockConfiguration", [
            ("ObjectLockEnabled", "Enabled"), ("Rule", retention and [("DefaultRetention", retention)]),
        ])
        return {"versioning": "Enabled", "lock": object_lock_xml.read_configuration(body)}

    def _encryption(self, text: str) -> Fields:
        word = text.lower()
        replaced = ("sse", "key", "key_id", *["bucket_key"] * (word in _OFF))
        setting = {name: it for name, it in self.bucket.encryption.items() if name not in replaced}
        if word not in _OFF:
            setting |= encryption_config.new_default(*((SSE_S3, "") if word in _ON else (SSE_KMS, text)))
        return {"encryption": setting}

    def _policy(self, text: str) -> Fields:
        if text == NONE:
            return {"policy": ""}
        if text.lower() == "public":
            text = public_access.public_policy(self.bucket.name)
        if text != self.bucket.policy:  # an earlier version may have accepted what is refused now
            parse_json(text, "public, none")
            policies.validate(text, self.bucket.name, self._role_of)
        public_access.check_policy(self.bucket, text)
        return {"policy": text}

    def _notifications(self, text: str) -> Fields:
        given = {} if text == NONE else parse_json(text, NONE)
        listed = (rule for it in given.values() for rule in (it if isinstance(it, list) else [it]))
        for number, rule in enumerate(listed, 1):  # S3's random ID would differ each time
            if isinstance(rule, dict) and not str(rule.get("Id") or "").strip():
                rule["Id"] = f"rule-{number}"
        rules = notification_xml.read_rules(to_xml("NotificationConfiguration", given))
        if unknown := [it.target for it in rules if it.target not in self._webhooks]:
            raise errors.UsageError(f"this node has no webhook {unknown[0]} in [s3] webhooks")
        return notification_xml.bucket_fields(rules)


def warnings(old: BucketInfo, new: BucketInfo, changed: Collection[str]) -> Iterator[str]:
    """Say what the changed settings will delete, expose, replace or make final, as the console does."""
    yield from setting_warnings.of_versioning(old, new.versioning)
    for name, losses in (("lock", setting_warnings.of_lock), ("policy", setting_warnings.of_policy),
                         ("cors", setting_warnings.of_cors)):
        if name in changed:
            yield from losses(old, getattr(new, name))
    yield from setting_warnings.of_encryption(old, new.requires_encryption)
    for rule in new.lifecycle:
        if rule not in old.lifecycle or old.versioning != new.versioning:
            yield from lifecycle_rules.losses(lifecycle_rules.from_stored(rule), new.versioning == "Enabled")
    kept = {it["id"] for it in new.lifecycle}
    yield from (f"The rule {it['id']} will be removed." for it in old.lifecycle if it["id"] not in kept)
    for name in DOCUMENTS:
        if name in changed and getattr(old, name) and getattr(new, name):
            yield f"This replaces the bucket's {name} as a whole."


def _quota(text: str) -> Fields:
    return {"quota": 0 if text == NONE else units.parse_size(text)}


def _cors(text: str) -> Fields:
    return {"cors": [] if text == NONE else cors_rules.parse(text)}


def _lifecycle(text: str) -> Fields:
    rules = [] if text == NONE else lifecycle_xml.read_rules(to_xml("LifecycleConfiguration", parse_json(text, NONE)))
    named = [it | {"id": it["id"] or f"rule-{number}"} for number, it in enumerate(rules, 1)]
    if len({it["id"] for it in named}) < len(named):
        raise errors.UsageError("give each rule an ID")
    return {"lifecycle": list(map(lifecycle.pack, named))}


def _website(text: str) -> Fields:
    return {"website": {} if text == NONE else read_website(to_xml("WebsiteConfiguration", parse_json(text, NONE)))}


def _tags(text: str) -> Fields:
    return {"tags": {} if text == NONE else read_tagging(to_xml("Tagging", parse_json(text, NONE)), MAX_BUCKET_TAGS)}
