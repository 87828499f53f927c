"""Reads the keys in an IAM export of MinIO, and finds the rights that they may have here.

`parse` reads the zip file of `mc admin cluster iam export`; no message quotes a secret. `greatest` then finds the role,
buckets and prefix with which a key can do nothing that its policies did not allow. The gateway's policies judge one
request; this judges all at once, and errs towards less. An Allow counts only where it certainly applies, and a Deny
wherever it might.

The tables say what MinIO requires for the requests that each role permits (`gateway/s3/operations.py` and
`gateway/s3/authorization.py`). `tests/cluster/access/test_key_import_minio.py` compares the two servers.
"""

import io
import json
import re
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from typing import Annotated, Any, Literal, NamedTuple

from p2pfs import errors
from p2pfs.access import key_format
from p2pfs.buckets.names import is_bucket_name
from p2pfs.client.credentials_file import Credentials, parse_expiry
from p2pfs.formats.json_records import Key, at_most, decode

MAX_PATTERNS = 1000
"""The most actions, resources and prefixes in a key's policies. The time grows with its square."""
_ARN = "arn:aws:s3:::"
_Patterns = tuple[Annotated[str, at_most(2048)], ...]

MAGIC = b"PK\x03\x04"
MAX_BYTES = 16 * 1024 * 1024
"""Of the zip file, and of all that is unpacked from it."""
_ENABLED = ("enabled", "on")

ROLES = ("read", "backup", "store", "admin")
"""Each needs the actions of those before it too."""
_ON_OBJECTS = {
    "read": {
        "GetObject", "GetObjectAttributes", "GetObjectVersionAttributes", "GetObjectTagging", "GetObjectRetention",
        "GetObjectLegalHold", "ListMultipartUploadParts",
    },
    "backup": {"PutObject", "AbortMultipartUpload", "PutObjectTagging", "PutObjectRetention", "PutObjectLegalHold"},
    "store": {"DeleteObject", "DeleteObjectTagging"},
    "admin": {"BypassGovernanceRetention"},
}
_ON_BUCKETS = {
    "read": {
        "ListBucket", "ListBucketMultipartUploads", "GetBucketLocation", "GetBucketVersioning",
        "GetBucketObjectLockConfiguration", "GetEncryptionConfiguration",
    },
    "admin": {"PutBucketPolicy"},  # even with a prefix, it can make objects public
}
_WITHOUT_PREFIX = {
    "read": {
        "GetBucketPolicy", "GetBucketPolicyStatus", "GetBucketNotification", "GetBucketTagging", "GetBucketCors",
        "GetLifecycleConfiguration", "GetReplicationConfiguration",
    },
    "backup": {"CreateBucket", "PutBucketObjectLockConfiguration", "PutBucketVersioning"},
    "store": {"DeleteBucket"},
    "admin": {
        "DeleteBucketPolicy", "PutBucketNotification", "PutBucketTagging", "PutBucketCors", "DeleteBucketCors",
        "PutLifecycleConfiguration", "PutEncryptionConfiguration",
    },
}
_VERSIONED = {
    "ListBucketVersions": "ListBucket",
    **{it.replace("Object", "ObjectVersion"): it for it in (
        "GetObject", "DeleteObject", "GetObjectTagging", "PutObjectTagging", "DeleteObjectTagging",
    )},
}
"""MinIO allows these along with the plain action, but a Deny may name them alone."""
_OBJECT_ACTIONS = frozenset(_VERSIONED).union(*_ON_OBJECTS.values()) - {"ListBucketVersions"}
_ACTIONS = _OBJECT_ACTIONS.union(_VERSIONED, *_ON_BUCKETS.values(), *_WITHOUT_PREFIX.values())


# --- policies ----------------------------------------------------------------------------------------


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


# --- the export --------------------------------------------------------------------------------------


class _User(NamedTuple):
    secret_key: Annotated[str, Key("secretKey")]
    status: str


class _Group(NamedTuple):
    status: str
    members: list[str] | None


class _Mapping(NamedTuple):
    policy: str
    """Names, separated by commas."""


class _ServiceAccount(NamedTuple):
    secret_key: Annotated[str, Key("secretKey")]
    status: str
    parent: str
    claims: dict[str, Any]
    policy: Annotated[Policy | None, Key("sessionPolicy")] = None
    groups: list[str] | None = None
    name: str = ""
    expiration: str | None = None


class Files(NamedTuple):
    """The export's JSON files by name. None may be missing, since a Deny could depend on it."""

    policies: dict[str, Policy]
    users: dict[str, _User]
    groups: dict[str, _Group]
    svcaccts: dict[str, _ServiceAccount]
    user_mappings: dict[str, _Mapping]
    group_mappings: dict[str, _Mapping]


class Export:
    """The users and service accounts of a server."""

    def __init__(self, documents: object) -> None:
        """Take the parsed JSON of `Files`. Raises UsageError."""
        self._files = files = decode(Files, documents, error=errors.UsageError)
        self.access_keys = sorted({*files.users, *files.svcaccts})
        self._groups_of: dict[str, set[str]] = defaultdict(set)
        for name, group in files.groups.items():
            for member in group.members or ():
                self._groups_of[member].add(name)

    def user_of(self, access_key: str) -> str:
        """Return the parent of a service account, or else the key itself."""
        account = self._files.svcaccts.get(access_key)
        return account.parent if account else access_key

    def credentials(self, access_key: str) -> Credentials:
        """Return one of `access_keys`. Raises UsageError if it is disabled, or has a form that is not valid here."""
        account, user = self._files.svcaccts.get(access_key), self._files.users.get(self.user_of(access_key))
        record = account or self._files.users[access_key]
        if record.status not in _ENABLED:
            raise errors.UsageError("it is disabled")
        if user and user.status not in _ENABLED:
            raise errors.UsageError("its user is disabled")
        if not key_format.ACCESS_KEY.fullmatch(access_key):
            raise errors.UsageError(key_format.ACCESS_KEY_RULE)
        if not key_format.SECRET_KEY.fullmatch(record.secret_key):
            raise errors.UsageError(f"{key_format.SECRET_KEY_RULE}, without spaces")
        if account:
            return Credentials(access_key, account.secret_key, account.name, parse_expiry(account.expiration))
        return Credentials(access_key, record.secret_key)

    def policies(self, access_key: str, root: str | None = None) -> list[Policy]:
        """Return the policies that must each allow a request of this key. Raises UsageError if they are not known.

        `root` names MinIO's root user, whom an export does not tell from a former one, or one of LDAP or OpenID.
        """
        account, user = self._files.svcaccts.get(access_key), self.user_of(access_key)
        if account and account.groups:
            raise errors.UsageError("its groups are those of an identity provider")
        if user not in self._files.users and user != root:
            raise errors.UsageError(f"its user {user[:128]!r} is not in the export; if that is root, give --minio-root")
        inherited = self._policy_of(user) if user in self._files.users else EVERYTHING
        if not account or (account.claims.get("sa-policy") == "inherited-policy" and not account.policy):
            return [inherited]
        return [inherited, account.policy or Policy(())]

    def _policy_of(self, user: str) -> Policy:
        files, groups = self._files, sorted(self._groups_of[user])
        for group in groups:
            if files.groups[group].status not in _ENABLED:  # MinIO then ignores the user's other policies too
                raise errors.UsageError(f"its group {group[:128]!r} is disabled")
        mappings = [files.user_mappings.get(user), *map(files.group_mappings.get, groups)]
        statements: list[Statement] = []
        for name in sorted({name.strip() for it in mappings if it for name in it.policy.split(",")} - {""}):
            if name not in files.policies:
                raise errors.UsageError(f"its policy {name[:128]!r} is not in the export")
            statements += files.policies[name].statements or ()
            if len(statements) > MAX_PATTERNS:
                raise errors.UsageError(f"its policies have over {MAX_PATTERNS} statements")
        return Policy(tuple(statements))


def parse(data: bytes, source: str) -> Export:
    """Read an export. `source` names it in messages. Raises UsageError."""
    if len(data) > MAX_BYTES:
        raise errors.UsageError(f"{source} has over {MAX_BYTES} bytes; is it the right file?")
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            members = {name: _member(archive, f"iam-assets/{name}.json") for name in Files._fields}
            if sum(it.file_size for it in members.values()) > MAX_BYTES:
                raise errors.UsageError(f"it unpacks to over {MAX_BYTES} bytes")
            documents = {name: _document(archive, it) for name, it in members.items()}
        return Export(documents)
    except errors.UsageError as error:
        raise errors.UsageError(f"{source}: {error}") from None
    except (zipfile.BadZipFile, zlib.error, EOFError, OverflowError, RuntimeError, ValueError):
        raise errors.UsageError(f"{source} is a damaged or encrypted zip file") from None


def _member(archive: zipfile.ZipFile, path: str) -> zipfile.ZipInfo:
    found = [it for it in archive.infolist() if f"/{it.filename}".endswith(f"/{path}")]  # it may be packed anew
    if len(found) != 1:
        raise errors.UsageError(f"expected one {path} in it, as `mc admin cluster iam export` writes")
    if found[0].compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):  # others are unpacked without a limit
        raise errors.UsageError(f"{path} is not compressed with Deflate")
    return found[0]


def _document(archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> object:
    with archive.open(member) as file:
        data = file.read(member.file_size)  # without a size, `read` would unpack more than was declared
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        raise errors.UsageError(f"{member.filename[-100:]} is not valid JSON") from None


# --- the rights of a key -----------------------------------------------------------------------------


class Rights(NamedTuple):
    """What an access key may do."""

    role: str = "admin"
    buckets: tuple[str, ...] = ()
    """Sorted. Empty means all."""
    prefix: str = ""
    """With a final slash, or empty."""


def greatest(policies: Sequence[Policy], user: str, most: Rights) -> tuple[Rights, list[str]]:
    """Return rights within `most` that every policy allows, and what the key loses. Raises UsageError if none fit.

    Where no choice includes all others, the higher role wins, then the shallower folder, then more buckets.
    """
    layers = [rules_of(it, user, _ACTIONS) for it in policies]
    allowed = {place: _allowed(layers, *place) for place in sorted(set(_places(layers, most)))}
    for role in reversed(ROLES[: ROLES.index(most.role) + 1]):
        buckets: dict[str, list[str]] = defaultdict(list)
        for (bucket, prefix), actions in allowed.items():
            if _needed(role, prefix) <= actions:
                buckets[prefix].append(bucket)
        if buckets:
            prefix = min(buckets, key=lambda it: (it.count("/"), -len(buckets[it])))
            rights = Rights(role, () if "" in buckets[prefix] else tuple(buckets[prefix]), prefix)
            return rights, list(_losses(policies, layers, rights))
    lacking = [_needed("read", prefix) - actions for (_, prefix), actions in allowed.items() if actions]
    if not lacking:
        raise errors.UsageError(
            "its policies allow nothing throughout a bucket or folder and without conditions"
            + ("" if most.buckets else "; if they have wildcards or a Deny, name its buckets with --bucket")
        )
    raise errors.UsageError(f"even the role read would add {_some_actions(min(lacking, key=len))}")


def _needed(role: str, prefix: str) -> set[str]:
    tables = (_ON_OBJECTS, _ON_BUCKETS) if prefix else (_ON_OBJECTS, _ON_BUCKETS, _WITHOUT_PREFIX)
    return {it for table in tables for name in ROLES[: ROLES.index(role) + 1] for it in table.get(name, ())}


def _allowed(layers: list[list[Rule]], bucket: str, prefix: str) -> set[str]:
    result = set(_ACTIONS)
    for rules in layers:
        allowed, denied = decide(rules, bucket, prefix, _OBJECT_ACTIONS)
        result &= allowed - denied - {_VERSIONED.get(it, it) for it in denied}
    return result


def _resources(rules: list[Rule]) -> set[str]:
    return {it for rule in rules if not rule.is_deny for it in rule.resources}


def _places(layers: list[list[Rule]], most: Rights) -> Iterator[tuple[str, str]]:
    """Yield the buckets and prefixes that are worth trying. An empty name stands for all buckets."""
    yield from ((it, most.prefix) for it in most.buckets or [""])
    for pattern in (it for rules in layers for it in _resources(rules)):
        bucket, _, path = pattern.partition("/")
        prefix = (start := literal_start(path)) and start.removesuffix("/") + "/"
        if is_bucket_name(bucket) and bucket in (most.buckets or [bucket]) and prefix.startswith(most.prefix):
            yield bucket, prefix


def _losses(policies: Sequence[Policy], layers: list[list[Rule]], rights: Rights) -> Iterator[str]:
    """Name what the policies allowed, if only in part, beyond these rights."""
    named = [{it for rule in rules if not rule.is_deny for it in rule.actions} for rules in layers]
    if actions := set.intersection(*named) - _needed(rights.role, rights.prefix) - set(_VERSIONED):
        yield _some_actions(actions)
    folders = tuple(f"{it}/{rights.prefix}" for it in rights.buckets) or ("",)
    outside = [{it for it in _resources(rules) - set(rights.buckets) if not it.startswith(folders)} for rules in layers]
    if all(outside):
        yield f"other access to {_some(sorted(outside[-1]))}"
    if all(map(_administers, policies)):
        yield "MinIO's administration"


def _administers(policy: Policy) -> bool:
    allowing = (it for it in policy.statements or () if it.effect == "Allow")
    return any(name.startswith(("admin:", "kms:", "*")) for it in allowing for name in it.actions or ())


def _some_actions(actions: set[str]) -> str:
    basic = ("GetObject", "PutObject", "DeleteObject", "ListBucket")
    return _some([f"s3:{it}" for it in sorted(actions, key=lambda it: (it not in basic, it))])


def _some(names: list[str], shown: int = 4) -> str:
    return ", ".join(names[:shown]) + (f" and {len(names) - shown} more" if len(names) > shown else "")
