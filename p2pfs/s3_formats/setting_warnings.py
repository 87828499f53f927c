"""Says what a new setting of a bucket gives up or exposes, for the console and `apply` to show beforehand."""

import json
from collections.abc import Iterator, Sequence
from typing import Any

from p2pfs.buckets.object_lock import Lock
from p2pfs.buckets.rows import BucketInfo
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.cors_rules import CorsRule

NO_LONGER_PUBLIC = "Public URLs will stop working, except for objects that have a public ACL of their own."


def of_versioning(bucket: BucketInfo, status: str) -> list[str]:
    """Warn of a suspension."""
    lost = [
        "Objects written from now on will be overwritten and deleted permanently.",
        "So will versions from a time when versioning was off or suspended. Other existing versions stay.",
    ]
    return lost if (bucket.versioning, status) == ("Enabled", "Suspended") else []


def of_lock(bucket: BucketInfo, lock: Lock) -> list[str]:
    """Say what cannot be undone."""
    lost = [] if bucket.lock else ["Object Lock can never be turned off, and versioning can no longer be suspended."]
    if "mode" in lock:
        unit = "days" if "days" in lock else "years"
        period = f"{lock[unit]} {unit if lock[unit] > 1 else unit[:-1]}"
        who = "Nobody, not even an admin," if lock["mode"] == "COMPLIANCE" else "Only an admin"
        lost.append(f"{who} will be able to remove a new version during its first {period}.")
    elif "mode" in bucket.lock:
        lost.append("New versions will no longer be locked by default.")
    return lost


def of_encryption(bucket: BucketInfo, is_on: bool) -> list[str]:
    """Describe turning the default encryption on or off."""
    if is_on == bucket.requires_encryption:
        return []
    if is_on:
        return ["New objects can be read only with the cluster's master keys: back those up. They are not "
                "deduplicated. Existing objects stay as they are, and unfinished uploads must start again."]
    return ["New objects will be stored unencrypted, unless their client asks for encryption."]


def of_cors(bucket: BucketInfo, rules: Sequence[CorsRule]) -> list[str]:
    """Warn of rules that admit no website, or all."""
    lost = ["Scripts of other websites will no longer be able to use the bucket."] if bucket.cors and not rules else []
    if any(origin.endswith("*") for rule in rules for origin in rule["origins"]):
        lost.append("Scripts of any website will be able to use what is public in the bucket, through the browser of "
                    "a visitor who can reach it. Everything else still needs a key.")
    return lost


def of_policy(bucket: BucketInfo, policy: str) -> list[str]:
    """Say what a valid policy makes public or private."""
    if not policy:
        return ["The policy will be removed, with all that it allows and denies."] if bucket.policy else []
    lost = list(_grants_to_everyone(policy))
    if policies.is_public(bucket.policy) and not policies.is_public(policy):
        lost.append(NO_LONGER_PUBLIC)
    return lost


def _grants_to_everyone(policy: str) -> Iterator[str]:
    """Describe each statement of a valid policy that allows something without a key."""
    def listed(value: Any) -> list[Any]:
        return value if isinstance(value, list) else [value]

    def names(statement: dict[str, Any], field: str) -> str:
        text = ", ".join(listed(statement.get(field) or statement[f"Not{field}"])).replace("arn:aws:s3:::", "")
        return text if field in statement else f"everything but {text}"

    whole = json.loads(policy)
    for it in listed(whole["Statement"]):
        conditions = it.pop("Condition", None)  # a mistaken one may admit everyone
        if policies.is_public(json.dumps(whole | {"Statement": [it]})):
            yield (
                f"Anyone who can reach the S3 endpoint{' and meets the conditions' if conditions else ''} "
                f"will be allowed {names(it, 'Action')} on {names(it, 'Resource')}, without a key."
            )
