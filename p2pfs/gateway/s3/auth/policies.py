"""Bucket policies, evaluated as IAM defines them. Access keys are the users of one account.

`validate` refuses a new policy that would not be enforced as written. A stored one may come from another version, so
evaluation accepts anything: what it cannot evaluate counts as a match in a Deny, and as a mismatch in an Allow.

Source: "Policies and permissions in Amazon S3", and "IAM JSON policy elements" in AWS's documentation.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3.auth.acls import OWNER_ID
from p2pfs.gateway.s3.auth.policy_actions import BUCKET_ACTIONS, BUCKET_CHANGES, OBJECT_ACTIONS
from p2pfs.gateway.s3.auth.policy_conditions import Condition, Context, PolicyValue, any_of, as_pattern, matches, negate

ARN = "arn:aws:s3:::"
MAX_BYTES = 12 * 1024
MAX_INTERPRETATIONS = 8
VERSIONS = ("2008-10-17", "2012-10-17")
_ELEMENTS = frozenset(("Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "NotResource", "Condition"))
_ACCOUNT = re.compile(f"arn:aws:iam::[^:*?]*:root|[0-9]{{12}}|{OWNER_ID}")
_USER = re.compile("(?:(?:arn:aws:iam::[^:]*:)?user/(?:[^*?]*/)?)?([A-Za-z0-9._-]+)")

RoleLookup = Callable[[str], str | None]
"""Returns the role of an access key, or None if the key does not exist."""


class Statement(NamedTuple):
    """One statement of a bucket policy."""

    is_allow: bool
    principals: tuple[str, ...]
    actions: dict[bool, list[str]]
    """Lowercase patterns, with Action under the key False and NotAction under True."""
    resources: dict[bool, list[PolicyValue]]
    """Resource under the key False and NotResource under True."""
    conditions: tuple[Condition, ...]

    def applies(self, caller: str, action: str, resource: str, context: Context) -> bool:
        """Return whether the statement applies to a request. `caller` is the access key, or empty if anonymous."""
        return (
            self._resolve(any_of(self._is_principal(it, caller) for it in self.principals))
            and self.covers(action, resource, context)
            and all(self._resolve(it.holds(context)) for it in self.conditions)
        )

    def covers(self, action: str, resource: str, context: Context) -> bool:
        """Return whether the action and resource match, regardless of principal and conditions."""
        return self._has_action(action) and self._resolve(*(
            negate(any_of(it.test(ARN + resource, matches, context) for it in values), is_negated)
            for is_negated, values in self.resources.items()
        ))

    def lists_action(self, action: str) -> bool:
        """Return whether the action is listed without a wildcard."""
        return f"s3:{action}".lower() in self.actions.get(False, ())

    @property
    def is_public(self) -> bool:
        """Whether the statement grants public access, by Amazon's definition."""
        return self.is_allow and "*" in self.principals and not any(it.limits_callers for it in self.conditions)

    def _has_action(self, action: str) -> bool:
        return self._resolve(*(
            is_negated != any(matches(f"s3:{action}".lower(), it) for it in patterns)
            for is_negated, patterns in self.actions.items()
        ))

    def _resolve(self, *results: bool | None) -> bool:
        """Fail closed where an element cannot be evaluated, or contradicts its `Not` form."""
        return all(results) if self.is_allow else any(it is not False for it in results)

    def _is_principal(self, principal: str, caller: str) -> bool | None:
        if principal == "*" or not caller:
            return principal == "*"
        if _access_key(principal) == caller:
            return True
        if _ACCOUNT.fullmatch(principal):
            return not self.is_allow  # an Allow delegates to the account, where the key's role decides
        return None if "*" in principal or "?" in principal else False

    def errors(self, bucket: str, get_role: RoleLookup) -> Iterator[str]:
        """Yield the reasons why this statement is invalid in a new policy for the bucket."""
        if len(self.actions) > 1 or len(self.resources) > 1:
            yield "A statement needs either Action or NotAction, and either Resource or NotResource"
        for pattern in (it for patterns in self.actions.values() for it in patterns):
            if not any(matches(f"s3:{it}".lower(), pattern) for it in BUCKET_ACTIONS | OBJECT_ACTIONS):
                yield f"Policy has invalid action {pattern}"
        for value in (it for values in self.resources.values() for it in values):
            yield from value.errors()
            if not _is_in_bucket(value.text, bucket):
                yield f"Policy has invalid resource {value.text}: expected {ARN}{bucket} or {ARN}{bucket}/KEY"
        if not self.is_allow and False in self.resources and not self._has_target(bucket):
            yield f"Action does not apply to any resource in a Deny: objects are {ARN}{bucket}/*"
        for condition in self.conditions:
            yield from condition.errors()
        for principal in self.principals:
            yield from self._principal_errors(principal, get_role)

    def _has_target(self, bucket: str) -> bool:
        texts = [it.text for it in self.resources[False]]
        return (
            any(matches(ARN + bucket, as_pattern(it)) for it in texts) and any(map(self._has_action, BUCKET_ACTIONS))
        ) or (any("/" in it or "*" in it for it in texts) and any(map(self._has_action, OBJECT_ACTIONS)))

    def _principal_errors(self, principal: str, get_role: RoleLookup) -> Iterator[str]:
        if _ACCOUNT.fullmatch(principal):
            return
        key = _access_key(principal)
        role = get_role(key) if key else None
        if role is None and principal != "*":
            yield f"Invalid principal in policy: {principal} is not an existing access key or an account"
        if self.is_allow and role != "admin":
            for action in sorted(filter(self.lists_action, BUCKET_CHANGES)):
                yield f"A policy cannot allow s3:{action}: that requires an access key with the role admin"


def _access_key(principal: str) -> str:
    match = _USER.fullmatch(principal)
    return match[1] if match else ""


def _is_in_bucket(resource: str, bucket: str) -> bool:
    name, slash, _ = resource.removeprefix(ARN).partition("/")
    if not slash and "*" in name:  # the wildcard may extend into the key
        name = name.partition("*")[0] + "*"
    return (resource == "*" or resource.startswith(ARN)) and matches(bucket, as_pattern(name))


# --- evaluation --------------------------------------------------------------------------------------

def decide(
    policy: str, caller: str, action: str, resource: str, context: Context, explicit_only: bool = False
) -> bool | None:
    """Return True if allowed, False if explicitly denied (which overrides everything), or None if nothing applies.

    With `explicit_only`, an Allow counts only if it lists the action without a wildcard.
    """
    allowed = True
    for statements in _interpretations(policy):
        matching = [it for it in statements if it.applies(caller, action, resource, context)]
        if not all(it.is_allow for it in matching):
            return False
        allowed &= any(not explicit_only or it.lists_action(action) for it in matching)
    return allowed or None


def is_public(policy: str) -> bool:
    """Return whether the policy allows anything to everyone."""
    return any(it.is_public for statements in _interpretations(policy) for it in statements)


def is_public_object(policy: str, resource: str) -> bool:
    """Return whether the policy allows everyone to read this object."""
    return all(
        any(it.is_public and it.covers("GetObject", resource, lambda key: None) for it in statements)
        for statements in _interpretations(policy)
    )


_DENY_ALL = Statement(False, ("*",), {False: ["*"]}, {False: [PolicyValue("*", False)]}, ())


@functools.lru_cache(256)
def _interpretations(policy: str) -> tuple[tuple[Statement, ...], ...]:
    """Parse a stored policy once for each interpretation of duplicate JSON keys. All interpretations must allow."""
    if not policy:
        return ((),)
    parsed = []
    for choice in range(MAX_INTERPRETATIONS):
        with contextlib.suppress(S3Error):
            if (statements := _parse_statements(_load(policy, choice))) not in parsed:
                parsed.append(statements)
    return tuple(parsed) or ((_DENY_ALL,),)


# --- parsing -----------------------------------------------------------------------------------------

def validate(policy: str, bucket: str, get_role: RoleLookup) -> None:
    """Validate the policy of a PutBucketPolicy request. Raises S3Error MalformedPolicy."""
    if len(policy) > MAX_BYTES:
        raise _malformed(f"The policy is longer than {MAX_BYTES} bytes")
    document = _load(policy, None)
    statements = _parse_statements(document)
    if not statements:  # older releases stored such policies, which have no effect
        raise _malformed("The policy has no Statement")
    if unknown := document.keys() - {"Version", "Id", "Statement"}:
        raise _malformed(f"Unknown element {min(unknown)}")
    if document.get("Version", VERSIONS[0]) not in VERSIONS:
        raise _malformed(f"Version must be {' or '.join(VERSIONS)}")
    get_role = functools.cache(get_role)
    for statement in statements:
        for error in statement.errors(bucket, get_role):
            raise _malformed(error)


def _malformed(message: str) -> S3Error:
    return S3Error("MalformedPolicy", message[:500])


def _load(policy: str, choice: int | None) -> dict[str, Any]:
    """Parse the JSON. `choice` selects among a duplicate key's values, counting from the last; None rejects them."""
    def to_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        by_key: dict[str, list[Any]] = {}
        for name, value in pairs:
            if choice is None and name in by_key:
                raise _malformed(f"The JSON key {name} occurs twice")
            by_key.setdefault(name, []).append(value)
        return {name: values[-1 - (choice or 0) % len(values)] for name, values in by_key.items()}

    try:
        return _as_dict(json.loads(policy, object_pairs_hook=to_dict, parse_int=str, parse_float=str), "A policy")
    except (ValueError, RecursionError):
        raise _malformed("The policy is not valid JSON") from None


def _parse_statements(document: dict[str, Any]) -> tuple[Statement, ...]:
    if "Statement" not in document:
        raise _malformed("The policy has no Statement")
    has_variables = document.get("Version", VERSIONS[0]) != VERSIONS[0]
    return tuple(_parse_statement(_as_dict(it, "A statement"), has_variables) for it in _as_list(document["Statement"]))


def _parse_statement(element: dict[str, Any], has_variables: bool) -> Statement:
    if unknown := element.keys() - _ELEMENTS:
        raise _malformed(f"Unsupported element {min(unknown)} in a statement")
    if element.get("Effect") not in ("Allow", "Deny"):
        raise _malformed("Effect must be Allow or Deny")
    principal = {"AWS": "*"} if element.get("Principal") == "*" else element.get("Principal")
    if not isinstance(principal, dict) or principal.keys() != {"AWS"}:
        raise _malformed('Principal must be "*", or {"AWS": access keys}')
    return Statement(
        element["Effect"] == "Allow",
        tuple(_as_strings(principal["AWS"], "Principal")),
        {
            is_not: [as_pattern(text.lower()) for text in texts]
            for is_not, texts in _element_or_negation(element, "Action")
        },
        {
            is_not: [PolicyValue(text, has_variables) for text in texts]
            for is_not, texts in _element_or_negation(element, "Resource")
        },
        tuple(
            Condition.parse(operator, key, _as_strings(values, key), has_variables)
            for operator, keys in _as_dict(element.get("Condition", {}), "Condition").items()
            for key, values in _as_dict(keys, operator).items()
        ),
    )


def _element_or_negation(statement: dict[str, Any], name: str) -> list[tuple[bool, list[str]]]:
    """Return whichever of an element and its `Not` form are present."""
    present = [(it != name, _as_strings(statement[it], it)) for it in (name, f"Not{name}") if it in statement]
    if not present:
        raise _malformed(f"A statement has no {name}")
    return present


def _as_dict(value: Any, name: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise _malformed(f"{name} must be a JSON object")
    return value


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _as_strings(value: Any, name: str) -> list[str]:
    texts = [str(it).lower() if isinstance(it, bool) else it for it in _as_list(value)]
    if not texts or not all(isinstance(it, str) for it in texts):
        raise _malformed(f"{name} must be a string or a list of strings")
    return texts
