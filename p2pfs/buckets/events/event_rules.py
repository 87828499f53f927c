"""A bucket's notification rules: which events go to which webhook, and under which name."""

import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple
from urllib.parse import quote_plus, unquote_plus

from p2pfs import errors

MAX_RULES = 100
MAX_TARGETS = 8
"""Limit for one bucket, so that a write and its events always fit in one Raft entry."""
MAX_ID_CHARS = 255
KINDS = ("Queue", "Topic", "CloudFunction")
"""The kinds of rules in S3's XML. They all lead to a webhook."""
FILTER_NAMES = ("prefix", "suffix")
NAMES = (
    *(f"ObjectCreated:{how}" for how in ("Put", "Post", "Copy", "CompleteMultipartUpload")),
    *(f"{why}:{how}" for why in ("ObjectRemoved", "LifecycleExpiration") for how in ("Delete", "DeleteMarkerCreated")),
    "ObjectTagging:Put", "ObjectTagging:Delete", "ObjectAcl:Put", "ObjectRetention:Put",
)
"""The events that are emitted, by Amazon's names."""
MINIO_NAMES = {
    "LifecycleExpiration:Delete": "ObjectRemoved:Delete",
    "LifecycleExpiration:DeleteMarkerCreated": "ObjectRemoved:DeleteMarkerCreated",
    "ObjectTagging:Put": "ObjectCreated:PutTagging", "ObjectTagging:Delete": "ObjectCreated:DeleteTagging",
    "ObjectRetention:Put": "ObjectCreated:PutRetention",
}
"""The names that MinIO reports instead. They apply to rules with an ARN in its form."""
_ARN = re.compile(r"arn:(minio|p2pfs):(sqs|sns|lambda):[\w-]{0,63}:[\w.-]{1,63}:webhook", re.ASCII)


class Rule(NamedTuple):
    """One notification configuration. A bucket's row has them as JSON objects with these fields."""

    id: str
    kind: str
    """One of KINDS."""
    arn: str
    events: list[str]
    """Event types as the client wrote them, such as `s3:ObjectCreated:*`."""
    prefix: str = ""
    suffix: str = ""
    """In a bucket's row both are literal, not URL-encoded."""

    @property
    def target(self) -> str:
        """The name of the webhook."""
        return self.arn.split(":")[4]

    @property
    def is_minio(self) -> bool:
        """Whether the receiver expects MinIO's names rather than Amazon's."""
        return self.arn.startswith("arn:minio:")

    def reported_name(self, name: str) -> str | None:
        """Return the name under which the rule reports one of NAMES, or None if it does not select that event."""
        for it in (name, MINIO_NAMES.get(name, name)) if self.is_minio else (name,):
            if f"s3:{it}" in self.events or f"s3:{it.partition(':')[0]}:*" in self.events:
                return it
        return None

    def emits(self, event_type: str) -> bool:
        """Return whether an event type selects any event in a rule with this ARN."""
        return any(map(self._replace(events=[event_type]).reported_name, NAMES))

    def overlaps(self, other: Rule) -> bool:
        """Return whether both rules would send some event to the same webhook."""
        return (
            self.target == other.target
            and (self.prefix.startswith(other.prefix) or other.prefix.startswith(self.prefix))
            and (self.suffix.endswith(other.suffix) or other.suffix.endswith(self.suffix))
            and any(self.reported_name(name) and other.reported_name(name) for name in NAMES)
        )


def is_arn(text: str) -> bool:
    """Return whether the text names a webhook."""
    return bool(_ARN.fullmatch(text))


def decoded(rule: Rule) -> Rule:
    """Return a rule with literal filters. Amazon's are URL-encoded, and MinIO's are not."""
    return rule if rule.is_minio else rule._replace(prefix=_decode(rule.prefix), suffix=_decode(rule.suffix))


def _decode(text: str) -> str:
    try:
        return unquote_plus(text, errors="strict")
    except UnicodeDecodeError:  # as in `50%cafe`, which can only be literal
        return text


def spellings(rules: list[Rule]) -> dict[str, str]:
    """Return the value of `BucketInfo.notification_spellings`."""
    return {
        f"{name} {rule.id}": getattr(rule, name) for rule in rules for name in FILTER_NAMES
        if getattr(rule, name) != getattr(decoded(rule), name)
    }


def as_written(rule: Rule, known: object) -> Rule:
    """Undo `decoded`, given the `spellings`. Even without them, the result means the same if it is put again."""
    def spell(name: str, literal: str) -> str:
        candidates = (known.get(f"{name} {rule.id}") if isinstance(known, dict) else None, literal)
        fitting = (it for it in candidates if isinstance(it, str) and _decode(it) == literal)
        return next(fitting, quote_plus(literal, safe="/", errors="replace"))

    if rule.is_minio:
        return rule
    return rule._replace(prefix=spell("prefix", rule.prefix), suffix=spell("suffix", rule.suffix))


def rules_of(settings: dict[str, Any]) -> list[Rule]:
    """Return the rules in a bucket's settings. Raises Malformed, as those from a backup may be anything."""
    try:
        rules = [Rule(**fields) for fields in settings.get("notifications", ())]
    except TypeError:
        raise errors.Malformed("the bucket's notification rules have unknown or missing fields") from None
    if len(rules) > MAX_RULES or not all(map(_is_valid, rules)) or len({it.target for it in rules}) > MAX_TARGETS:
        raise errors.Malformed("the bucket's notification rules are invalid")
    return rules


def effective_rules(settings: dict[str, Any]) -> list[Rule]:
    """Return `rules_of`, and then those again that were written differently: `c++/` may be meant literally."""
    rules = rules_of(settings)
    written = (as_written(it, settings.get("notification_spellings")) for it in rules)
    return [*rules, *(it for it in written if it not in rules)]


def _is_valid(rule: Rule) -> bool:
    return (
        isinstance(rule.events, list)
        and all(isinstance(it, str) for it in (rule.id, rule.kind, rule.arn, rule.prefix, rule.suffix, *rule.events))
        and rule.kind in KINDS and is_arn(rule.arn) and len(rule.id) <= MAX_ID_CHARS
    )


def matching(rules: Iterable[Rule], name: str, key: str) -> Iterator[tuple[Rule, str]]:
    """Yield each webhook's first rule that selects an event, with the name under which it reports the event."""
    targets = set()
    for rule in rules:
        is_candidate = key.startswith(rule.prefix) and key.endswith(rule.suffix) and rule.target not in targets
        if is_candidate and (reported := rule.reported_name(name)):
            targets.add(rule.target)
            yield rule, reported
