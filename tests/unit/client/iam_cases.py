"""MinIO policies and the rights that each gives here, for the unit tests and the comparison with a real MinIO."""

from typing import Any

from p2pfs.client.minio_iam import Rights


def allow(actions: str, resources: str, **more: Any) -> dict[str, Any]:
    return {
        "Effect": "Allow", "Action": [f"s3:{it}" for it in actions.split()],
        "Resource": [f"arn:aws:s3:::{it}" for it in resources.split()], **more,
    }


def deny(actions: str, resources: str, **more: Any) -> dict[str, Any]:
    return allow(actions, resources, Effect="Deny", **more)


ALL, ONE, LOOK = allow("*", "*"), ("one",), allow("Get* List*", "one")
LISTING = [allow("Get* ListBucketMultipartUploads", "one"), allow("*", "one/in/*")]
ELSEWHERE = {"IpAddress": {"aws:SourceIp": ["192.0.2.0/24"]}}
IN = {"StringLike": {"s3:prefix": ["in/*"]}}
CASES: dict[str, tuple[list[dict[str, Any]], Rights | None]] = {
    "bucket": ([allow("*", "one one/*")], Rights("admin", ONE)),
    "objects": ([allow("*", "one/* two/*")], Rights("admin", ("one", "two"))),
    "no-objects": ([allow("*", "one")], None),
    "reader": ([allow("Get* List*", "*")], Rights("read")),
    "few": ([allow("GetObject PutObject ListBucket", "one one/*")], None),
    "mixed": ([allow("Get* List*", "*"), allow("*", "one/*")], Rights("admin", ONE)),
    "folder": ([LOOK, allow("*", "one/in/*")], Rights("store", ONE, "in/")),
    "home": ([LOOK, allow("*", "one/${aws:username}/*")], Rights("store", ONE, "home/")),
    "suffix": ([LOOK, allow("*", "one/in/*.jpg")], None),
    "listing": ([*LISTING, allow("ListBucket", "one", Condition=IN)], Rights("store", ONE, "in/")),
    "listing-if": ([*LISTING, allow("ListBucket", "one", Condition=IN | ELSEWHERE)], None),
    "wildcard": ([allow("*", "on*")], None),
    "allow-if": ([allow("*", "*", Condition=ELSEWHERE)], None),
    "deny-if": ([ALL, deny("PutObject", "*", Condition=ELSEWHERE)], Rights("read")),
    "no-policy": ([ALL, deny("PutBucketPolicy", "two")], Rights("store")),
    "no-delete": ([ALL, deny("Delete*", "*")], Rights("backup")),
    "no-purge": ([ALL, deny("DeleteObjectVersion", "one/*")], Rights("backup")),
    "hidden": ([allow("*", "one/* two/*"), deny("GetObject", "two/in/*")], Rights("admin", ONE)),
    "hidden-all": ([allow("*", "one/*"), deny("GetObject", "o?e/*/a")], None),
}
