"""Reads the zip file that `mc admin cluster iam export` writes. No message quotes a secret."""

from __future__ import annotations

import io
import json
import zipfile
import zlib
from collections import defaultdict
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.client.credentials_file import Credentials, parse_expiry
from p2pfs.client.minio_iam.policies import EVERYTHING, MAX_PATTERNS, Policy, Statement
from p2pfs.core.auth import key_format
from p2pfs.core.json_records import Key, decode

MAGIC = b"PK\x03\x04"
MAX_BYTES = 16 * 1024 * 1024
"""Of the zip file, and of all that is unpacked from it."""
_ENABLED = ("enabled", "on")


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
