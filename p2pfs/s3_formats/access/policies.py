"""Bucket and session policies, evaluated as IAM defines them.

`validate` refuses a new policy that would not be enforced as written. A stored one may come from another version, so
evaluation accepts anything: what it cannot evaluate counts as a match in a Deny, and as a mismatch in an Allow.

Sources: "Policies and permissions in Amazon S3", and "IAM JSON policy elements" in AWS's documentation;
for the actions, "Actions, resources, and condition keys for Amazon S3" in its Service Authorization Reference.
"""

import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from p2pfs.access.temporary_credentials import MAX_POLICY_BYTES
from p2pfs.s3_formats.access import policy_conditions
from p2pfs.s3_formats.access.acls import OWNER_ID
from p2pfs.s3_formats.access.policy_conditions import (
    Condition,
    Context,
    PolicyValue,
    any_of,
    as_pattern,
    matches,
    negate,
)
from p2pfs.s3_formats.error_codes import S3Error

# The actions that a policy may name, implemented here or not.
_SETTINGS = (
    "AccelerateConfiguration", "AnalyticsConfiguration", "BucketAbac", "BucketAcl", "BucketCORS", "BucketLogging",
    "BucketNotification", "BucketObjectLockConfiguration", "BucketOwnershipControls", "BucketPolicy",
    "BucketPublicAccessBlock", "BucketRequestPayment", "BucketTagging", "BucketVersioning", "BucketWebsite",
    "EncryptionConfiguration", "IntelligentTieringConfiguration", "InventoryConfiguration", "LifecycleConfiguration",
    "MetricsConfiguration", "ReplicationConfiguration",
)
LISTINGS = frozenset(("ListBucket", "ListBucketMultipartUploads", "ListBucketVersions"))
BUCKET_CHANGES = frozenset((
    *(f"Put{name}" for name in _SETTINGS), "CreateBucket", "CreateBucketMetadataTableConfiguration", "DeleteBucket",
    "DeleteBucketMetadataTableConfiguration", "DeleteBucketPolicy", "DeleteBucketWebsite", "PauseReplication",
    "TagResource", "UntagResource", "UpdateBucketMetadataAnnotationTableConfiguration",
    "UpdateBucketMetadataInventoryTableConfiguration", "UpdateBucketMetadataJournalTableConfiguration",
))
"""Only a role can allow these actions."""
BUCKET_ACTIONS = BUCKET_CHANGES | LISTINGS | {
    *(f"Get{name}" for name in _SETTINGS), "GetBucketLocation", "GetBucketMetadataTableConfiguration",
    "GetBucketPolicyStatus", "ListTagsForResource",
}
OBJECT_ACTIONS = frozenset((
    "AbortMultipartUpload", "BypassGovernanceRetention", "DeleteObject", "DeleteObjectAnnotation",
    "DeleteObjectTagging", "DeleteObjectVersion", "DeleteObjectVersionTagging", "GetObject", "GetObjectAcl",
    "GetObjectAnnotation", "GetObjectAttributes", "GetObjectLegalHold", "GetObjectRetention", "GetObjectTagging",
    "GetObjectTorrent", "GetObjectVersion", "GetObjectVersionAcl", "GetObjectVersionAttributes",
    "GetObjectVersionForReplication", "GetObjectVersionTagging", "GetObjectVersionTorrent", "InitiateReplication",
    "ListMultipartUploadParts", "ListObjectAnnotations", "ObjectOwnerOverrideToBucketOwner", "PutObject",
    "PutObjectAcl", "PutObjectAnnotation", "PutObjectLegalHold", "PutObjectRetention", "PutObjectTagging",
    "PutObjectVersionAcl", "PutObjectVersionTagging", "ReplicateDelete", "ReplicateObject", "ReplicateTags",
    "RestoreObject", "UpdateObjectEncryption",
))
_LOCK_ACTIONS = frozenset((
    "BypassGovernanceRetention", "GetObjectLegalHold", "GetObjectRetention", "PutObjectLegalHold", "PutObjectRetention",
))
_UNDEFINED_FOR = {
    "s3:existingobjecttag": _LOCK_ACTIONS | {
        "AbortMultipartUpload", "DeleteObject", "DeleteObjectVersion", "ListMultipartUploadParts", "PutObject",
    },
    "s3:versionid": _LOCK_ACTIONS,
    "s3:prefix": frozenset(("ListBucketMultipartUploads",)),
    "s3:delimiter": frozenset(("ListBucketMultipartUploads",)),
    "s3:x-amz-server-side-encryption-customer-algorithm": frozenset((
        "GetObject", "GetObjectAttributes", "GetObjectVersion", "GetObjectVersionAttributes",
        "ListMultipartUploadParts",
    )),
}

ARN = "arn:aws:s3:::"
MAX_BYTES = 12 * 1024
MAX_INTERPRETATIONS = 8
VERSIONS = ("2008-10-17", "2012-10-17")
_ELEMENTS = frozenset(("Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "NotResource", "Condition"))
_ACCOUNT = re.compile(f"arn:aws:iam::[^:*?]*:root|[0-9]{{12}}|{OWNER_ID}")
_USER = re.compile("(?:(?:arn:aws:iam::[^:]*:)?user/(?:[^*?]*/)?)?([A-Za-z0-9._-]+)")
_ROLE = re.compile("arn:[^/]*:(?:assumed-role/|role/(?:.*/)?)([^/]+).*")
_NOBODY = "\0"
"""No access key has this name."""
_PREFIX = re.compile(rf"(?:{ARN}([^*?$]*))?\*")
_OTHER_SERVICE = re.compile("(?!s3:)[a-z0-9-]+:")

RoleLookup = Callable[[str], str | None]
"""Returns the role of an access key, or None if the key does not exist."""


def undefined_for(key: str) -> frozenset[str]:
    """Return the actions for which IAM gives a condition key no value, although their requests have one."""
    return _UNDEFINED_FOR.get(key.partition("/")[0], frozenset())


class Statement(NamedTuple):
    """One statement of a policy."""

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
            and self.has_action(action) and self.applies_to(resource, context)
        )

    def applies_to(self, resource: str, context: Context) -> bool:
        """Return whether the resource matches and the conditions hold.

        What singles out an access key as a user also binds its sessions: a Deny for it, or an Allow for all but it. IAM
        would demand a permission to assume the role, whereas any key here could otherwise escape with AssumeRole.
        """
        applies = self._matches(resource, context)
        if applies != self.is_allow or not isinstance(parent := context(policy_conditions.PARENT), str):
            return applies
        for_parent, for_others = (self._matches(resource, _as_user(it, context)) for it in (parent, _NOBODY))
        return applies if for_parent == for_others else for_parent

    def _matches(self, resource: str, context: Context) -> bool:
        return self.has_resource(resource, context) and all(self._resolve(it.holds(context)) for it in self.conditions)

    def has_resource(self, resource: str, context: Context) -> bool:
        """Return whether the resource matches."""
        return self._resolve(*(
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

    def has_action(self, action: str) -> bool:
        """Return whether the action matches."""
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
        is_its_role = (role := _ROLE.fullmatch(principal)) is not None and role[1] == caller
        return None if is_its_role or "*" in principal or "?" in principal else False

    def errors(self, bucket: str, get_role: RoleLookup) -> Iterator[str]:
        """Yield the reasons why this statement is invalid in a new policy for the bucket."""
        yield from self._element_errors(BUCKET_ACTIONS | OBJECT_ACTIONS)
        for value in (it for values in self.resources.values() for it in values):
            if not _is_in_bucket(value.text, bucket):
                yield f"Policy has invalid resource {value.text}: expected {ARN}{bucket} or {ARN}{bucket}/KEY"
        if not self.is_allow and False in self.resources and not self._has_target(bucket):
            yield f"Action does not apply to any resource in a Deny: objects are {ARN}{bucket}/*"
        for principal in self.principals:
            yield from self._principal_errors(principal, get_role)

    def session_errors(self) -> Iterator[str]:
        """Yield the reasons why this statement is invalid in a session policy."""
        # Catalogs also allow the actions of other services, such as KMS. That grants nothing here.
        is_plain_allow = self.is_allow and True not in self.actions and True not in self.resources
        yield from self._element_errors(BUCKET_ACTIONS | OBJECT_ACTIONS | {"ListAllMyBuckets"}, is_plain_allow)
        for value in (it for values in self.resources.values() for it in values):
            if value.text != "*" and not value.text.startswith("arn:" if is_plain_allow else ARN):
                yield f"Policy has invalid resource {value.text}: expected {ARN}BUCKET or {ARN}BUCKET/KEY"

    def _element_errors(self, actions: frozenset[str], skips_other_services: bool = False) -> Iterator[str]:
        if len(self.actions) > 1 or len(self.resources) > 1:
            yield "A statement needs either Action or NotAction, and either Resource or NotResource"
        patterns = [it for patterns in self.actions.values() for it in patterns]
        patterns = [it for it in patterns if not (skips_other_services and _OTHER_SERVICE.match(it))]
        for pattern in patterns:
            if not any(matches(f"s3:{it}".lower(), pattern) for it in actions):
                yield f"Policy has invalid action {pattern}"
        for value in (it for values in self.resources.values() for it in values):
            yield from value.errors()
        for condition in self.conditions if patterns else ():
            yield from condition.errors()
            # Such a condition must hold both with and without the value, which here would be stricter than in IAM.
            if condition.holds(lambda key: None) == self.is_allow:
                for action in sorted(filter(self.lists_action, undefined_for(condition.key))):
                    yield f"The condition key {condition.key} does not apply to s3:{action}"

    def _has_target(self, bucket: str) -> bool:
        texts = [it.text for it in self.resources[False]]
        return (
            any(matches(ARN + bucket, as_pattern(it)) for it in texts) and any(map(self.has_action, BUCKET_ACTIONS))
        ) or (any("/" in it or "*" in it for it in texts) and any(map(self.has_action, OBJECT_ACTIONS)))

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


def _as_user(access_key: str, context: Context) -> Context:
    values = policy_conditions.user_values(access_key)
    return lambda key: values.get(key) or context(key)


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


def session_allows(policy: str, action: str, resource: str, context: Context) -> bool:
    """Return whether a statement of a session policy allows this, and none denies it."""
    effects = {it.is_allow for it in _session_statements(policy, action) if it.applies_to(resource, context)}
    return effects == {True}


@functools.lru_cache(1024)
def session_prefixes(policy: str, action: str) -> tuple[str, ...]:
    """Return prefixes of the resources for which `session_allows` is true in any context. They are quick to test."""
    statements = _session_statements(policy, action)
    if not all(it.is_allow for it in statements):
        return ()
    texts = (
        value.text for it in statements if not it.conditions and True not in it.resources
        for value in it.resources[False]
    )
    return tuple(match[1] or "" for match in map(_PREFIX.fullmatch, texts) if match)


@functools.lru_cache(256)
def _session_statements(policy: str, action: str) -> list[Statement]:
    return [it for it in _parse_statements(_load(policy, None), has_principals=False) if it.has_action(action)]


def is_public(policy: str) -> bool:
    """Return whether the policy allows anything to everyone."""
    return any(it.is_public for statements in _interpretations(policy) for it in statements)


def is_public_object(policy: str, resource: str) -> bool:
    """Return whether the policy allows everyone to read this object."""
    return all(
        any(it.is_public and it.has_action("GetObject") and it.has_resource(resource, lambda key: None)
            for it in statements)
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
    get_role = functools.cache(get_role)
    for statement in _parse_new(policy, has_principals=True):
        for error in statement.errors(bucket, get_role):
            raise _malformed(error)


def can_evaluate(policy: str) -> bool:
    """Return whether each principal, resource and condition is understood, so that a Deny denies no more than it says.
    """
    try:
        statements = _parse_statements(_load(policy, None))
    except S3Error:
        return False
    return not any(
        any(it != "*" and (re.search("[*?]", it) or _ACCOUNT.fullmatch(it)) for it in statement.principals)
        or any(error for values in statement.resources.values() for it in values for error in it.errors())
        or any(error for it in statement.conditions for error in it.errors())
        for statement in statements
    )


def exempts_callers(policy: str) -> bool:
    """Return whether a condition does what NotPrincipal would. Raises S3Error."""
    statements = _parse_statements(_load(policy, None))
    return any(it.exempts_callers for statement in statements for it in statement.conditions)


def validate_for_session(policy: str) -> None:
    """Validate a session policy. Raises S3Error MalformedPolicy or PackedPolicyTooLarge."""
    if len(policy.encode()) > MAX_POLICY_BYTES:
        raise S3Error("PackedPolicyTooLarge", f"The policy is longer than {MAX_POLICY_BYTES} bytes")
    for statement in _parse_new(policy, has_principals=False):
        for error in statement.session_errors():
            raise _malformed(error)


def _parse_new(policy: str, has_principals: bool) -> tuple[Statement, ...]:
    document = _load(policy, None)
    statements = _parse_statements(document, has_principals)
    if not statements:  # older releases stored such policies, which have no effect
        raise _malformed("The policy has no Statement")
    if unknown := document.keys() - {"Version", "Id", "Statement"}:
        raise _malformed(f"Unknown element {min(unknown)}")
    if document.get("Version", VERSIONS[0]) not in VERSIONS:
        raise _malformed(f"Version must be {' or '.join(VERSIONS)}")
    return statements


def _malformed(message: str) -> S3Error:
    return S3Error("MalformedPolicy", message[:500])


def _load(policy: str, choice: int | None) -> dict[str, object]:
    """Parse the JSON. `choice` selects among a duplicate key's values, counting from the last; None rejects them."""
    def to_dict(pairs: list[tuple[str, Any]]) -> dict[str, object]:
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


def _parse_statements(document: dict[str, object], has_principals: bool = True) -> tuple[Statement, ...]:
    if "Statement" not in document:
        raise _malformed("The policy has no Statement")
    has_variables = document.get("Version", VERSIONS[0]) != VERSIONS[0]
    elements = [_as_dict(it, "A statement") for it in _as_list(document["Statement"])]
    if not has_principals:
        if any("Principal" in it for it in elements):
            raise _malformed("A session policy has no Principal")
        elements = [it | {"Principal": "*"} for it in elements]
    return tuple(_parse_statement(it, has_variables) for it in elements)


def _parse_statement(element: dict[str, object], has_variables: bool) -> Statement:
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


def _element_or_negation(statement: dict[str, object], name: str) -> list[tuple[bool, list[str]]]:
    """Return whichever of an element and its `Not` form are present."""
    present = [(it != name, _as_strings(statement[it], it)) for it in (name, f"Not{name}") if it in statement]
    if not present:
        raise _malformed(f"A statement has no {name}")
    return present


def _as_dict(value: Any, name: str) -> dict[str, object]:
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
