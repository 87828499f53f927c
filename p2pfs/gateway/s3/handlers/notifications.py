"""Handles a bucket's notification configuration. Its rules can only name webhooks that the operator configured."""

from __future__ import annotations

from collections.abc import Collection

from p2pfs.core.buckets.event_rules import Rule, as_written
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.notification_xml import bucket_fields, invalid, read_rules, rule_element

SKIP_VALIDATION = "x-amz-skip-destination-validation"


def configuration(request: S3Request) -> S3Response:
    """Handle GetBucketNotificationConfiguration and PutBucketNotificationConfiguration."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        rules = [as_written(Rule(**it), bucket.notification_spellings) for it in bucket.notifications]
        return xml_response("NotificationConfiguration", list(map(rule_element, rules)))
    if request.headers.get(SKIP_VALIDATION, "false").lower() not in ("true", "false"):
        raise invalid(f"{SKIP_VALIDATION} must be true or false", SKIP_VALIDATION, request.headers[SKIP_VALIDATION])
    rules = read_rules(request.document())
    if rules:
        _check_targets(rules, request.node.ledger.rows(webhooks=True, allow_stale=True)["webhooks"])
    request.backend.update_bucket(bucket, **bucket_fields(rules))
    return S3Response(status=200)


def _check_targets(rules: list[Rule], known: Collection[str]) -> None:
    for rule in rules:
        if rule.target not in known:
            raise invalid(
                f"Unable to validate the following destination configurations: this node has no webhook "
                f"{rule.target} in [s3] webhooks", rule.kind, rule.arn,
            )
