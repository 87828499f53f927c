"""Tells which actions a MinIO policy allows throughout a bucket or a folder.

The gateway's policies judge one request; this judges all at once, and errs towards less. An Allow counts only where it
certainly applies, and a Deny wherever it might.
"""

from __future__ import annotations

import re
from collections.abc import Set
from typing import Annotated, Any, Literal, NamedTuple

from p2pfs import errors
from p2pfs.core.json_records import Key, at_most

MAX_PATTERNS = 1000
"""The most actions, resources and prefixes in a key's policies. The time grows with its square."""
_ARN = "arn:aws:s3:::"
_Patterns = tuple[Annotated[str, at_most(2048)], ...]


class Statement(NamedTuple):
    """A statement as MinIO exports it: always with arrays."""

    effect: Annotated[Literal["Allow", "Deny"], Key("Effect")]
    actions: Annotated[_Patterns | None, Key("Action")] = None
    resources: Annotated[_Patterns | None, Key("Resource")] = None
    not_actions: Annotated[_Patterns | None, Key("NotAction")] = None
    not_resources: Annotated[_Patterns | None, Key("NotResource")] = None
    condition: Annotated[dict[str, dict[str, list[Any]]] | None, Key("Condition")] = None


class Policy(NamedTuple):
    """A policy document."""

    statements: Annotated[tuple[Statement, ...] | None, Key("Statement")]


EVERYTHING = Policy((Statement("Allow", ("s3:*", "admin:*"), (f"{_ARN}*",)),))


class Rule(NamedTuple):
    """A statement with its actions expanded and the user's name filled in."""

    is_deny: bool
    actions: Set[str]
    resources: list[str]
    is_certain: bool
    listable: list[str]
    """The patterns of `s3:prefix`, if that is the only condition."""


def rules_of(policy: Policy, user: str, known: Set[str]) -> list[Rule]:
    """Return the statements that concern any of the `known` actions. Raises UsageError if the policy is too large."""
    statements = policy.statements or ()
    if sum(len(it.actions or "*") + len(it.resources or ()) + len(_listable(it)) for it in statements) > MAX_PATTERNS:
        raise errors.UsageError(f"its policies have over {MAX_PATTERNS} actions and resources")
    return [rule for it in statements if (rule := _rule(it, user, known)).actions]


def _rule(statement: Statement, user: str, known: Set[str]) -> Rule:
    is_deny = statement.effect == "Deny"
    names = [it.replace("?", "*").lower() if is_deny else it for it in statement.actions or ["*"]]
    actions = {it for it in known if any(_matches(name, f"s3:{it.lower() if is_deny else it}") for name in names)}
    resources = [it.removeprefix(_ARN).replace("${aws:username}", user) for it in statement.resources or ["*"]]
    is_negated = statement.not_actions or statement.not_resources
    is_plain = bool(statement.actions and statement.resources and not is_negated)
    listable = [it.replace("${aws:username}", user) for it in _listable(statement) if is_plain]
    return Rule(is_deny, actions, resources, is_plain and not statement.condition, listable)


def _listable(statement: Statement) -> list[str]:
    values = (statement.condition or {}).get("StringLike", {}).get("s3:prefix", [])
    is_alone = statement.condition == {"StringLike": {"s3:prefix": values}}
    return [it for it in values if is_alone and isinstance(it, str)]


def decide(rules: list[Rule], bucket: str, prefix: str, object_actions: Set[str]) -> tuple[set[str], set[str]]:
    """Return the actions allowed in all of this folder, and those denied in any of it. No bucket means every bucket."""
    allowed: set[str] = set()
    denied: set[str] = set()
    top = bucket and f"{bucket}/"  # MinIO matches a bucket's actions against this, so `photos/*` includes them
    for rule in rules:
        if rule.is_deny:
            if any(_may_touch(it, top + prefix) for it in rule.resources):
                denied |= rule.actions & object_actions
            if not bucket or any(_may_match(it, name) for it in rule.resources for name in (bucket, top)):
                denied |= rule.actions - object_actions
            continue
        if rule.is_certain and any(_covers(it, top + prefix) for it in rule.resources):
            allowed |= rule.actions & object_actions
        if any(_covers(it, top) or (bucket and it == bucket) for it in rule.resources):
            if rule.is_certain:
                allowed |= rule.actions - object_actions
            elif prefix and any(_covers(it, prefix) for it in rule.listable):
                allowed |= rule.actions & {"ListBucket"}
    return allowed, denied


def literal_start(pattern: str) -> str:
    """Return what precedes the first wildcard or variable."""
    return re.split(r"[*?$]", pattern, maxsplit=1)[0]


def _covers(pattern: str, start: str) -> bool:
    """Return whether the pattern matches everything that begins with `start`."""
    return pattern.endswith("*") and "$" not in pattern and _matches(pattern, start)


def _may_touch(pattern: str, start: str) -> bool:
    """Return False only if the pattern matches nothing that begins with `start`. MinIO drops a final slash."""
    return pattern.startswith(start) or _may_match(pattern, start) or ("/" in pattern and f"{pattern}/" == start)


def _may_match(pattern: str, text: str) -> bool:
    literal = literal_start(pattern)
    return text == pattern if literal == pattern else text.startswith(literal)


def _matches(pattern: str, text: str) -> bool:
    """Match with `*` as the only wildcard, without backtracking."""
    if "*" not in pattern:
        return pattern == text
    first, *middle, last = pattern.split("*")
    rest = text[len(first) :]
    for part in filter(None, middle):
        _, found, rest = rest.partition(part)
        if not found:
            return False
    return text.startswith(first) and rest.endswith(last)
