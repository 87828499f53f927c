"""Verifies a provider's JSON Web Tokens. Keys come only from the provider, never from a URL or a key in a token."""

import contextlib
from collections.abc import Iterable, Iterator

import jwt

from p2pfs import errors
from p2pfs.formats.problems import printable_text
from p2pfs.gateway.common.credentials import SessionExpired
from p2pfs.gateway.oidc.provider import Json, ProviderClient

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""Only asymmetric ones: with the others, whoever can verify a token can also make one."""
MAX_CHARS = 20_000
LEEWAY_S = 30
_MALFORMED = (jwt.PyJWTError, ValueError, TypeError, KeyError, OverflowError, RecursionError)
"""PyJWT lets some errors of Python through for fields of the wrong type."""


def refusal(reason: str) -> errors.IdentityRefused:
    """Return the error for a reason, which may quote the token's claims."""
    return errors.IdentityRefused(printable_text(reason))


def peek(token: str) -> tuple[Json, Json]:
    """Return a token's unverified header and claims. Raises IdentityRefused."""
    with contextlib.suppress(*_MALFORMED):
        if len(token) <= MAX_CHARS:
            parts = jwt.decode_complete(token, options={"verify_signature": False})
            return parts["header"], parts["payload"]
    raise refusal(f"the token is not a signed JSON Web Token of at most {MAX_CHARS} characters")


def verify(provider: ProviderClient, token: str, audiences: list[str]) -> Json:
    """Return the claims of a valid token for one of the audiences. Raises IdentityRefused or ProviderError."""
    header, claimed = peek(token)
    if header.get("alg") not in ALGORITHMS:
        raise refusal(f"the token's algorithm, {header.get('alg')!r}, is not one of {', '.join(ALGORITHMS)}")
    if claimed.get("sub") == "":
        raise refusal("the token's subject is empty")
    for is_outdated in (False, True):  # the provider may have a new key
        for key in _candidates(provider.keys(is_outdated), header):
            try:
                return jwt.decode(
                    token, key, ALGORITHMS, {"require": ["exp", "iat", "sub"], "enforce_minimum_key_length": True},
                    audience=audiences, issuer=[provider.settings.issuer], leeway=LEEWAY_S,
                )
            except (jwt.InvalidSignatureError, jwt.InvalidKeyError):
                continue
            except jwt.ExpiredSignatureError:
                raise SessionExpired("the token has expired") from None
            except jwt.ImmatureSignatureError:
                raise refusal("the token is not valid yet; compare the clocks of the provider and the node") from None
            except jwt.InvalidAudienceError:
                raise refusal(f"the token's audience, {claimed.get('aud')!r}, is not configured in [oidc]") from None
            except _MALFORMED as error:
                raise refusal(f"the token is invalid: {error}") from None
    raise refusal(f"no usable key of the provider {provider.settings.name} has made the token's signature")


def _candidates(keys: Iterable[Json], header: Json) -> Iterator[jwt.PyJWK]:
    wanted = {"use": "sig", "alg": header["alg"], "kid": header.get("kid")}
    for key in keys:
        if all(value is None or key.get(name, value) == value for name, value in wanted.items()) and "d" not in key:
            with contextlib.suppress(*_MALFORMED):  # a key of another type
                yield jwt.PyJWK(key, header["alg"])
