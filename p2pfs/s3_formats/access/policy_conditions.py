"""Conditions, variables and wildcards of IAM's policy language, and what it calls a caller.

Every test has three results: True, False, and None where it cannot be evaluated.

Source: "IAM JSON policy elements: Condition operators" and "Variables and tags" in AWS's IAM User Guide.
"""

import functools
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from p2pfs.access.principal import Principal
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY

Value = str | list[str] | frozenset[str | None] | None
"""A list holds the values of a multivalued key. A set holds alternatives: a condition must agree on all of them."""
Context = Callable[[str], Value]
"""Returns a request's value for a condition key normalized by `normalize_key`, or None if it has none."""

TLS_VERSION = "s3:tlsversion"
TAG_KEYS = "s3:requestobjecttagkeys"
"""The only key with several values."""
MASTER_KEY = "s3:x-amz-server-side-encryption-aws-kms-key-id"
MASTER_KEY_ARN = "arn:aws:kms:p2pfs:p2pfs:key/"
"""A master key has several spellings. Requests and policies are compared in this one."""
_KEYS = re.compile(
    "aws:(sourceip|securetransport|referer|useragent|username|userid|principalarn|principaltype|currenttime|epochtime"
    "|principalisawsservice|viaawsservice)"
    "|s3:(tlsversion|prefix|delimiter|max-keys|versionid|(existing|request)objecttag/.+|requestobjecttagkeys"
    "|object-lock-(mode|legal-hold|retain-until-date|remaining-retention-days)|x-amz-.+)"
)
_HEADER_KEYS = re.compile(
    "s3:x-amz-(acl|content-sha256|copy-source|grant-(full-control|read|read-acp|write|write-acp)|meta-.+|tagging"
    "|(metadata|tagging)-directive|object-lock-(mode|legal-hold|retain-until-date)|object-ownership|storage-class"
    "|server-side-encryption(-aws-kms-key-id|-customer-algorithm)?|website-redirect-location)"
)
"""The `s3:x-amz-` keys of new policies, so that a misspelled one is refused. A stored policy may name any header."""
_IDENTITY_KEYS = frozenset(("aws:username", "aws:userid", "aws:principalarn"))
_VARIABLE = re.compile(r"\$\{([^}]*)\}")
_DEFAULT = re.compile(r"\s*(.*?)\s*,\s*'(.*)'\s*")
_OPERATOR = re.compile("(?:(ForAllValues|ForAnyValue):)?(.*?)(IfExists)?", re.DOTALL)


def matches(text: str, pattern: str) -> bool:
    """Match a pattern in which `*` is any characters, `?` is one, and a backslash escapes the next character."""
    return _compile(pattern).fullmatch(text) is not None


@functools.lru_cache(1024)
def _compile(pattern: str) -> re.Pattern[str]:
    runs = [""]
    for token in re.findall(r"\\.|.", pattern, re.DOTALL):
        if token == "*":
            runs.append("")
        else:
            runs[-1] += "." if token == "?" else re.escape(token[-1])
    first, *middle = runs
    last = [".*" + middle.pop()] if middle else []
    # Atomic groups: backtracking over several stars takes exponential time.
    return re.compile("".join([first, *(f"(?>.*?{run})" for run in middle), *last]), re.DOTALL)


def as_pattern(text: str) -> str:
    """Convert policy text to a pattern by escaping backslashes, since policies have no escape character."""
    return text.replace("\\", "\\\\")


def normalize_key(text: str) -> str:
    """Normalize a condition key. Keys are case-insensitive, and so is the name of a tag in them."""
    return text.lower()


def tag_value(tags: Mapping[str, str], key: str) -> Value:
    """Return the value of a key that ends in a tag's name. Several tags may differ only in the case of their names."""
    name = key.partition("/")[2]
    return one_of(*(value for it, value in tags.items() if it.lower() == name))


def one_of(*alternatives: Value) -> Value:
    """Return the value of a single-valued key that could be any of these."""
    distinct = frozenset(
        it for value in alternatives for it in ([value] if value is None or isinstance(value, str) else value)
    )
    return distinct if len(distinct) > 1 else next(iter(distinct), None)


def any_of(results: Iterable[bool | None]) -> bool | None:
    """OR of three-valued results."""
    distinct = set(results)
    return True if True in distinct else None if None in distinct else False


def negate(result: bool | None, is_negated: bool = True) -> bool | None:
    """NOT of a three-valued result."""
    return None if result is None else result != is_negated


# --- variables ---------------------------------------------------------------------------------------

class PolicyValue(NamedTuple):
    """A string in a policy, which may contain variables."""

    text: str
    has_variables: bool
    """Whether the policy's Version substitutes `${...}`."""

    def test(self, actual: str, compare: Callable[[str, str], bool], context: Context) -> bool | None:
        """Compare a request's value with this one. A variable without a value matches nothing."""
        is_pattern = compare in (matches, _matches_arn)
        pieces = _VARIABLE.split(self.text) if self.has_variables else [self.text]
        expanded = []
        for index, piece in enumerate(pieces):
            if index % 2 == 0:
                expanded.append(as_pattern(piece) if is_pattern else piece)
                continue
            key, default = _parse_variable(piece)
            if key is None and default is None:
                return None
            value = None if key is None else context(key)
            if isinstance(value, frozenset):
                return None
            text = value if isinstance(value, str) else default
            if text is None:
                return False
            expanded.append(re.sub(r"[*?\\]", r"\\\g<0>", text) if is_pattern else text)
        try:
            return compare(actual, "".join(expanded))
        except ValueError:
            return None

    def errors(self) -> Iterator[str]:
        """Yield the reasons why this value is invalid in a new policy."""
        if "${" in self.text and not self.has_variables:
            yield 'Policy variables need "Version": "2012-10-17"'
        if "${" in _VARIABLE.sub("", self.text):
            yield f"A policy variable is not closed in {self.text}"
        for name in _VARIABLE.findall(self.text):
            key, default = _parse_variable(name)
            if (default is None) if key is None else not _is_supported(key):
                yield f"Unsupported policy variable ${{{name}}}"


def _parse_variable(text: str) -> tuple[str | None, str | None]:
    """Return a variable's key and default. An escape like `${*}` has only a default; an unknown variable has neither.
    """
    if text in ("*", "?", "$"):
        return None, text
    name, default = match.groups() if (match := _DEFAULT.fullmatch(text)) else (text.strip(), None)
    key = normalize_key(name)
    return (key, default) if _KEYS.fullmatch(key) and key != TAG_KEYS else (None, None)


def _is_supported(key: str) -> bool:
    return bool((_HEADER_KEYS if key.startswith("s3:x-amz-") else _KEYS).fullmatch(key))


# --- operators: they raise ValueError for a value of the wrong type -----------------------------------

def _number(text: str) -> Decimal:
    if not re.fullmatch(r"-?[0-9]{1,30}(\.[0-9]{1,30})?", text):
        raise ValueError(text)
    return Decimal(text)


def _date(text: str) -> float:
    if re.fullmatch("[0-9]{1,12}", text):
        return int(text)
    date = datetime.fromisoformat(text)
    return (date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp()


def _boolean(text: str) -> bool:
    return bool(("false", "true").index(text.lower()))


def _is_in_network(text: str, network: str) -> bool:
    address = ip_address(text)
    return (getattr(address, "ipv4_mapped", None) or address) in ip_network(network, strict=False)


def _matches_arn(text: str, pattern: str) -> bool:
    """Each of the six fields is matched separately."""
    fields, patterns = text.split(":", 5), pattern.split(":", 5)
    if len(patterns) != 6 and pattern != "*":
        raise ValueError(pattern)
    return len(fields) == 6 and all(map(matches, fields, patterns))


def _typed(parse: Callable[[str], Any], compare: Callable[[Any, Any], bool]) -> Callable[[str, str], bool]:
    return lambda actual, value: compare(parse(actual), parse(value))


_COMPARISONS = {
    "Equals": operator.eq, "LessThan": operator.lt, "LessThanEquals": operator.le, "GreaterThan": operator.gt,
    "GreaterThanEquals": operator.ge,
}
OPERATORS: dict[str, Callable[[str, str], bool]] = {
    "StringEquals": operator.eq, "StringEqualsIgnoreCase": _typed(str.lower, operator.eq), "StringLike": matches,
    **{f"Numeric{name}": _typed(_number, compare) for name, compare in _COMPARISONS.items()},
    **{f"Date{name}": _typed(_date, compare) for name, compare in _COMPARISONS.items()},
    "Bool": _typed(_boolean, operator.eq), "Null": _typed(_boolean, operator.eq), "IpAddress": _is_in_network,
    "ArnEquals": _matches_arn, "ArnLike": _matches_arn,
}
NEGATED = frozenset((
    "StringNotEquals", "StringNotEqualsIgnoreCase", "StringNotLike", "NumericNotEquals", "DateNotEquals",
    "NotIpAddress", "ArnNotEquals", "ArnNotLike",
))


class Condition(NamedTuple):
    """One key under one operator."""

    quantifier: str
    """`ForAllValues`, `ForAnyValue`, or empty."""
    operator: str
    """The operator's name without `Not`."""
    is_negated: bool
    is_if_exists: bool
    key: str
    values: tuple[PolicyValue, ...]

    @classmethod
    def parse(cls, name: str, key: str, texts: list[str], has_variables: bool) -> Condition:
        """Parse a condition. This never fails; `errors` reports what is invalid."""
        match = _OPERATOR.fullmatch(name)
        assert match is not None, "every part is optional"
        is_negated, key = match[2] in NEGATED, normalize_key(key)
        if key == "aws:principalarn":
            texts = [re.sub("^arn:[^:]*:iam:[^:]*:[^:]*:", ACCOUNT_ARN, text) for text in texts]
        elif key == "s3:x-amz-copy-source":  # clients send it with or without the slash
            texts = [text.removeprefix("/") for text in texts]
        elif key == MASTER_KEY and match[2] != "Null":
            texts = list(map(_master_key_arn, texts))
        return cls(match[1] or "", match[2].replace("Not", "") if is_negated else match[2], is_negated, bool(match[3]),
                   key, tuple(PolicyValue(text, has_variables) for text in texts))

    def holds(self, context: Context) -> bool | None:
        """Evaluate the condition for a request. Return None if it cannot be evaluated."""
        if self.operator not in OPERATORS or not _KEYS.fullmatch(self.key):
            return None
        value = context(self.key)
        if not isinstance(value, frozenset):
            return self._holds_for(value, context)
        results = {self._holds_for(it, context) for it in value}
        return results.pop() if len(results) == 1 else None

    def _holds_for(self, value: str | list[str] | None, context: Context) -> bool | None:
        actual = [value] if isinstance(value, str) else value or []
        if self.operator == "Null":
            return self._test(str(not actual), context)
        if not actual:
            return self.is_if_exists or (self.quantifier == "ForAllValues" if self.quantifier else self.is_negated)
        results = (self._test(it, context) for it in actual)
        return negate(any_of(map(negate, results))) if self.quantifier == "ForAllValues" else any_of(results)

    def _test(self, actual: str, context: Context) -> bool | None:
        return negate(any_of(it.test(actual, OPERATORS[self.operator], context) for it in self.values), self.is_negated)

    def errors(self) -> Iterator[str]:
        """Yield the reasons why this condition is invalid in a new policy."""
        if self.operator not in OPERATORS or (self.operator == "Null" and (self.is_if_exists or self.quantifier)):
            yield f"Unsupported condition operator {self.operator}"
            return
        if not _is_supported(self.key):
            yield f"Unsupported condition key {self.key}"
        if self.key == TAG_KEYS and not self.quantifier and self.operator != "Null":
            yield "s3:RequestObjectTagKeys has several values: use ForAllValues or ForAnyValue"
        for value in self.values:
            yield from value.errors()
            try:  # comparing a value with itself checks its type
                OPERATORS[self.operator](value.text.partition("/")[0], value.text)
            except ValueError:
                yield f"{value.text} is not a valid value for {self.operator}"

    @property
    def exempts_callers(self) -> bool:
        """Whether it holds for all but the identities that it names."""
        return self.is_negated and self.key in _IDENTITY_KEYS

    @property
    def limits_callers(self) -> bool:
        """Whether it holds only for fixed identities or networks. Source: "The meaning of public" in S3's User Guide.
        """
        if self.is_negated or self.is_if_exists or self.quantifier == "ForAllValues" or self.operator == "Null":
            return False
        if any(re.search(r"[*?]|\$\{", it.text) for it in self.values):
            return False
        if self.key == "aws:sourceip":
            return all(_is_narrow(it.text) for it in self.values)
        return self.key in _IDENTITY_KEYS and all(it.text.lower() != "anonymous" for it in self.values)


def _master_key_arn(text: str) -> str:
    """Convert a master key's name or ARN, which may have wildcards, to the form of MASTER_KEY_ARN."""
    if text.startswith("*"):
        return text
    name = re.sub("^(arn:[^/]*:(key|alias|\\*)/|arn:[^/]*:|alias/)", "", text)
    return MASTER_KEY_ARN + (DEFAULT_KEY if name == "aws/s3" else name)


def _is_narrow(text: str) -> bool:
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        return False
    if network.version == 4:
        return network.prefixlen >= 8
    return network.prefixlen >= 32 or (network.prefixlen >= 7 and network.network_address.packed[0] in (0xFC, 0xFD))


# --- who the callers are --------------------------------------------------------------------------------
# An access key is a user, and its sessions have assumed the role of the same name.
# Source: "Principal key values" and "aws:PrincipalArn" in AWS's IAM User Guide.

ACCOUNT = "p2pfs"
ACCOUNT_ARN = f"arn:aws:iam::{ACCOUNT}:"
"""There is one account. Any account ID in a policy stands for it."""
PARENT = "p2pfs:parent"
"""The context key of a session's access key. No policy can name it."""


def user_id(principal: Principal) -> str:
    """Return `aws:userid`, which is also the UserId of GetCallerIdentity."""
    key = principal.access_key
    return f"{key}:{principal.session_name}" if principal.session_name else key or "anonymous"


def caller_arn(principal: Principal) -> str:
    """Return the ARN that STS reports. For a session, that is not `aws:PrincipalArn`."""
    if not principal.session_name:
        return f"{ACCOUNT_ARN}user/{principal.access_key}"
    return f"arn:aws:sts::{ACCOUNT}:assumed-role/{principal.access_key}/{principal.user or principal.id}"


def user_values(access_key: str) -> dict[str, str]:
    """Return the condition keys that name a user."""
    return {"aws:username": access_key, "aws:userid": access_key, "aws:principalarn": f"{ACCOUNT_ARN}user/{access_key}"}


def identity_values(principal: Principal) -> dict[str, str]:
    """Return the condition keys that describe a caller."""
    key = principal.access_key
    if not key:
        return {"aws:principaltype": "Anonymous", "aws:userid": user_id(principal)}
    no_service = {"aws:principalisawsservice": "false", "aws:viaawsservice": "false"}
    if not principal.session_name:
        return {"aws:principaltype": "User", **user_values(key), **no_service}
    return no_service | {
        "aws:principaltype": "AssumedRole", "aws:userid": user_id(principal),
        "aws:principalarn": f"{ACCOUNT_ARN}role/{key}", PARENT: key,
    }
