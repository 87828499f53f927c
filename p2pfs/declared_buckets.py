"""Turns a bucket's section of an `apply` file into its fields, with the parsers and checks of the S3 gateway."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any

from p2pfs import errors, units
from p2pfs.core.buckets import lifecycle
from p2pfs.core.buckets.encryption import SSE_KMS, SSE_S3
from p2pfs.core.buckets.rows import BucketInfo
from p2pfs.core.buckets.transactions import write_bucket
from p2pfs.core.protocol.declarations import NONE
from p2pfs.gateway.api.bucket_details import public_policy
from p2pfs.gateway.buckets import checks, default_encryption
from p2pfs.gateway.buckets.backend import BUCKET_TTL_S
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3 import lifecycle_xml, object_lock_xml
from p2pfs.gateway.s3.auth import policies, public_access
from p2pfs.gateway.s3.handlers import cors, notifications
from p2pfs.gateway.s3.website_config import read_website
from p2pfs.gateway.s3.xml_documents import MAX_BUCKET_TAGS, document, read_tagging

CACHED_S = BUCKET_TTL_S
"""How long gateways may go on with a bucket's earlier settings."""
_ON, _OFF = ("on", "yes", "true", "enabled"), ("off", "no", "false", "disabled", "suspended", NONE)
_RETENTION = re.compile(r"(governance|compliance)\s+([0-9]{1,6}) ?(d|days?|y|years?)")
_MAX_DEPTH = 8
Fields = dict[str, Any]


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
            setting |= default_encryption.new_default(*((SSE_S3, "") if word in _ON else (SSE_KMS, text)))
        return {"encryption": setting}

    def _policy(self, text: str) -> Fields:
        if text == NONE:
            return {"policy": ""}
        if text.lower() == "public":
            text = public_policy(self.bucket.name)
        _json(text, "public, none")
        policies.validate(text, self.bucket.name, self._role_of)
        public_access.check_policy(self.bucket, text)
        return {"policy": text}

    def _notifications(self, text: str) -> Fields:
        given = {} if text == NONE else _json(text)
        listed = (rule for it in given.values() if isinstance(it, list) for rule in it if isinstance(rule, dict))
        for number, rule in enumerate(listed, 1):  # S3's random ID would differ each time
            rule["Id"] = rule.get("Id") or f"rule-{number}"
        rules = notifications.read_rules(_xml("NotificationConfiguration", given))
        if unknown := [it.target for it in rules if it.target not in self._webhooks]:
            raise errors.UsageError(f"this node has no webhook {unknown[0]} in [s3] webhooks")
        stored = [notifications.decoded(it)._asdict() for it in rules]
        return {"notifications": stored, "notification_spellings": notifications.spellings(rules)}


def _quota(text: str) -> Fields:
    return {"quota": 0 if text == NONE else units.parse_size(text)}


def _cors(text: str) -> Fields:
    return {"cors": [] if text == NONE else cors.read_rules(_xml("CORSConfiguration", _json(text)))}


def _lifecycle(text: str) -> Fields:
    rules = [] if text == NONE else lifecycle_xml.read_rules(_xml("LifecycleConfiguration", _json(text)))
    named = [it | {"id": it["id"] or f"rule-{number}"} for number, it in enumerate(rules, 1)]
    if len({it["id"] for it in named}) < len(named):
        raise errors.UsageError("give each rule an ID")
    return {"lifecycle": list(map(lifecycle.pack, named))}


def _website(text: str) -> Fields:
    return {"website": {} if text == NONE else read_website(_xml("WebsiteConfiguration", _json(text)))}


def _tags(text: str) -> Fields:
    return {"tags": {} if text == NONE else read_tagging(_xml("Tagging", _json(text)), MAX_BUCKET_TAGS)}


def _json(text: str, words: str = NONE) -> Fields:
    try:
        value = json.loads(text, object_pairs_hook=_unique)
    except (ValueError, RecursionError) as error:
        raise errors.UsageError(f"give {words} or the JSON that `aws s3api` takes: {error}") from None
    if not isinstance(value, dict):
        raise errors.UsageError("the JSON must be an object")
    return value


def _unique(pairs: list[tuple[str, Any]]) -> Fields:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("an object has a field twice")
    return fields


def _xml(root: str, fields: Fields) -> bytes:
    return document(root, list(_elements(fields, _MAX_DEPTH)))


def _elements(fields: Fields, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the elements that Amazon's SDKs send for JSON. A null is refused: without its filter, a rule hits all."""
    def content(name: str, value: object) -> object:
        if isinstance(value, dict) and depth:
            return list(_elements(value, depth - 1))
        if isinstance(value, int) or (isinstance(value, str) and value.isprintable()):
            return value
        raise errors.UsageError(f"the value of {name} is not valid")

    for name, value in fields.items():
        if not re.fullmatch("[A-Za-z]{1,64}", name):
            raise errors.UsageError(f"there is no field {name[:64]!r}")
        if isinstance(value, list) and name.endswith(("s", "Set")):
            items = [(name.removesuffix("s").removesuffix("Set"), content(name, it)) for it in value]
            yield from [(name, items)] if name in ("RoutingRules", "TagSet") else items
        else:
            is_key_filter = name == "Key" and isinstance(value, dict)
            yield "S3Key" if is_key_filter else name.removesuffix("Arn"), content(name, value)
