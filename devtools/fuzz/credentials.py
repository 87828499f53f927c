"""Fuzz targets for sessions, calls of STS, tokens with a name, and the values of `[oidc]`."""

import base64
import contextlib
from typing import Any
from urllib.parse import urlencode

from p2pfs import errors
from p2pfs.access import temporary_credentials, tokens
from p2pfs.access.principal import subject_name, user_name
from p2pfs.config import oidc
from p2pfs.config.value_types import Kind
from p2pfs.gateway.s3 import sts
from p2pfs.s3_formats.access import policies

KEY = bytes(32)
CLAIMS = temporary_credentials.Claims("s3", "k" * 128, 2**32, user_name("ü" * 200), "0" * 16)
LONGEST_CLAIMS = CLAIMS._replace(nonce=f"{CLAIMS.nonce} {subject_name('p', 'ü' * 200)}")
"""The longest claims, and the only ones that are signed in the corpus."""
OIDC_FIELDS = tuple(f" {it}=" for it in (*oidc.Provider._fields, *oidc.Rule._fields))
_OIDC_KINDS: tuple[Kind[Any], ...] = (oidc.PROVIDERS, oidc.S3_RULES, oidc.CONSOLE_RULES, oidc.ORIGIN)


def parse_user(data: bytes) -> str:
    """Normalize the name that a provider gives a person."""
    return user_name(data.decode(errors="surrogateescape"))


def check_named_token(user: str) -> None:
    """Check that a token carries the name unchanged."""
    text, _ = tokens.issue(KEY, "read", 1, bytes(tokens.ID_BYTES), user)
    assert tokens.verify([KEY], text, now=0.0).user == user and user.isprintable()


def parse_session(data: bytes) -> str:
    """Parse a session token. An input that begins like its claims is encoded first, so that mutations reach them."""
    token = data.decode("latin-1")
    if data.startswith(b"{"):
        token = temporary_credentials.PREFIX + base64.urlsafe_b64encode(data + bytes(32)).decode().rstrip("=")
    temporary_credentials.parse(token)
    return token


def check_session(token: str) -> None:
    """Check that only the genuine token is accepted."""
    with contextlib.suppress(errors.IdentityRefused):
        temporary_credentials.verify(KEY, token)
        assert token == temporary_credentials.issue(KEY, CLAIMS).token


def parse_session_policy(data: bytes) -> str:
    """Validate a session policy."""
    policies.validate_for_session(text := data.decode(errors="replace"))
    return text


def check_session_policy(policy: str) -> None:
    """Check that a valid policy fits into a token, can be evaluated, and agrees with its shortcut."""
    session = temporary_credentials.issue(KEY, LONGEST_CLAIMS, policy)
    assert temporary_credentials.verify(KEY, session.token).policy == policy
    for action, resource in (("GetObject", "b/a/x"), ("ListBucket", "b"), ("ListAllMyBuckets", "")):
        policies.session_allows(policy, action, resource, {"s3:prefix": "a/", "aws:username": "a"}.get)
        for prefix in policies.session_prefixes(policy, action):
            assert policies.session_allows(policy, action, prefix + resource, lambda key: None)


def parse_sts_parameters(data: bytes) -> dict[str, str]:
    """Parse a line with the query, and the form after it."""
    query, _, body = data.partition(b"\n")
    return sts.parse_parameters(query.decode("latin-1"), body)


def check_sts_parameters(parameters: dict[str, str]) -> None:
    """Check that each parameter round-trips."""
    for pair in parameters.items():
        assert sts.parse_parameters(urlencode([pair]), b"") == dict([pair])


def parse_oidc_option(data: bytes) -> tuple[Kind[Any], Any]:
    """Parse a value of the option that the first byte selects."""
    kind = _OIDC_KINDS[sum(data[:1]) % len(_OIDC_KINDS)]
    return kind, kind.parse(data[1:].decode(errors="replace"))


def check_oidc_option(parsed: tuple[Kind[Any], Any]) -> None:
    """Check that the printed value means the same."""
    kind, value = parsed
    assert len(text := kind.show(value)) > oidc.MAX_CHARS or kind.parse(text) == value
