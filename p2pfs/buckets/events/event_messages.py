"""An undelivered event as the value of a ledger row, and as the JSON message that a webhook gets.

The message has the structure of Amazon's S3 events, plus MinIO's `EventName`, `Key`, `contentType` and `userMetadata`.
"""

import json
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote_plus

from p2pfs.buckets.events.event_rules import Rule
from p2pfs.buckets.events.events import Event
from p2pfs.buckets.rows import dump_value
from p2pfs.ledger.rows import Origin

MAX_CHARS = 12 * 1024
"""Beyond this size a row omits the object's metadata. All other fields fit, whatever the key."""
REGION = OWNER = "p2pfs"


class QueuedEvent(NamedTuple):
    """An event for one webhook. No field has a name that would keep content alive or count as usage (`Row.value`)."""

    name: str
    bucket: str
    key: str
    at: int
    """Unix milliseconds."""
    sequencer: int = 0
    rule: str = ""
    is_minio: bool = False
    version: str = ""
    length: int = 0
    etag: str = ""
    """Empty for a removal, which has no length either."""
    metadata: dict[str, str] | None = None
    access_key: str = ""
    address: str = ""
    request: str = ""
    user: str = ""

    def value(self) -> str:
        """Serialize as a row's value."""
        text = dump_value({name: field for name, field in zip(self._fields, self, strict=True) if field})
        return self._replace(metadata=None).value() if len(text) > MAX_CHARS and self.metadata else text

    @classmethod
    def parse(cls, value: str) -> QueuedEvent:
        """The inverse of `value`. It ignores the fields of later versions."""
        return cls(**{name: field for name, field in json.loads(value).items() if name in cls._fields})

    def message(self, format_time: Callable[[int], str]) -> bytes:
        """Return the request body. `format_time` turns Unix milliseconds into ISO 8601."""
        obj: dict[str, Any] = {"key": quote_plus(self.key, safe="" if self.is_minio else "/")}
        if self.etag:
            obj |= {"size": self.length, "eTag": self.etag}
        if self.metadata:
            obj |= {"contentType": self.metadata.get("content-type", ""), "userMetadata": self.metadata}
        if self.version:
            obj["versionId"] = self.version
        obj["sequencer"] = f"{self.sequencer:016X}"
        bucket = {"name": self.bucket, "ownerIdentity": {"principalId": OWNER}, "arn": f"arn:aws:s3:::{self.bucket}"}
        return dump_value({"EventName": f"s3:{self.name}", "Key": f"{self.bucket}/{self.key}", "Records": [{
            "eventVersion": "2.0" if self.is_minio else "2.1", "eventSource": "minio:s3" if self.is_minio else "aws:s3",
            "awsRegion": REGION, "eventTime": format_time(self.at),
            "eventName": f"s3:{self.name}" if self.is_minio else self.name,
            "userIdentity": {"principalId": self.access_key, **({"userName": self.user} if self.user else {})},
            "requestParameters": {"sourceIPAddress": self.address},
            "responseElements": {"x-amz-request-id": self.request},
            "s3": {"s3SchemaVersion": "1.0", "configurationId": self.rule, "bucket": bucket, "object": obj},
        }]}).encode()


def queued(event: Event, rule: Rule, name: str, origin: Origin | None, at_ms: int) -> QueuedEvent:
    """Return an event as `rule` reports it under `name`, without a sequencer yet."""
    version = event.version
    _, access_key, address, request, user = origin or Origin("")
    result = QueuedEvent(
        name, event.bucket, event.key, at_ms, rule=rule.id, is_minio=rule.is_minio,
        version="" if version.is_null else version.version_id,
        access_key=access_key, address=address, request=request, user=user,
    )
    if event.name.startswith(("ObjectRemoved", "LifecycleExpiration")):
        return result
    metadata = {name.lower(): value for name, value in version.headers.items()}
    metadata |= {_canonical(f"x-amz-meta-{name}"): value for name, value in version.meta.items()}
    return result._replace(length=version.length, etag=version.etag, metadata=metadata)


def _canonical(header: str) -> str:
    return "-".join(word.capitalize() for word in header.split("-"))
