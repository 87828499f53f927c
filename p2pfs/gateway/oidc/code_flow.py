"""The authorization code flow with PKCE. Sources: OpenID Connect Core 1.0, section 3.1, and RFC 7636.

A login's only state is a random secret in the browser's cookie, from which `state`, `nonce` and the code verifier are
derived. So any node can finish what another has begun.
"""

import base64
import hashlib
import hmac
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote, urlencode

from p2pfs import errors
from p2pfs.base import base64url
from p2pfs.config.loading import read_secret_file
from p2pfs.config.oidc import Rule
from p2pfs.gateway.oidc import id_tokens
from p2pfs.gateway.oidc.federation import Identity
from p2pfs.gateway.oidc.provider import Json, ProviderClient, ProviderError

_AUTH_METHODS = "token_endpoint_auth_methods"


class CodeFlow(NamedTuple):
    """One login. Its methods raise IdentityRefused or ProviderError."""

    provider: ProviderClient
    redirect_uri: str
    secret: str

    def authorization_url(self) -> str:
        """Return where to send the browser."""
        provider, settings = self.provider, self.provider.settings
        provider.check_reachable()  # the browser's own error would not lead back to the other ways to log in
        scopes = settings.scopes.replace(",", " ").split() or [
            it for it in ("profile", "email", "groups") if provider.supports("scopes", it)
        ]
        url = provider.endpoint("authorization_endpoint")
        return url + ("&" if "?" in url else "?") + urlencode({
            "response_type": "code", "client_id": settings.client_id, "redirect_uri": self.redirect_uri,
            "scope": " ".join(dict.fromkeys(["openid", *scopes])), "state": self._derive("state"),
            "nonce": self._derive("nonce"), "code_challenge": _hash(self._derive("verifier")),
            "code_challenge_method": "S256",
        })

    def finish(self, query: Mapping[str, str], rules: Sequence[Rule]) -> Identity:
        """Return who logged in, with the claims that the rules need, given the query of the provider's redirect."""
        settings = self.provider.settings
        if not hmac.compare_digest(query.get("state", "").encode(), self._derive("state").encode()):
            raise id_tokens.refusal("this is not the login that this browser began last; begin again")
        if "iss" not in query and self.provider.has("authorization_response_iss_parameter_supported"):  # RFC 9207
            raise id_tokens.refusal(f"the answer has no iss, although {settings.name} says that it sends one")
        if query.get("iss", settings.issuer) != settings.issuer:
            raise id_tokens.refusal(f"the answer is from the issuer {query['iss']!r}, not from {settings.issuer!r}")
        if "error" in query or "code" not in query:
            reasons = [query.get("error", "it sent no code"), query.get("error_description", "")]
            raise id_tokens.refusal(f"{settings.name} refused the login: {': '.join(filter(None, reasons))}")
        tokens = self._redeem(query["code"])
        if not isinstance(tokens.get("id_token"), str):
            raise self.provider.error("it sent no ID token; allow the scope openid")
        claims = id_tokens.verify(self.provider, tokens["id_token"], [settings.client_id])
        party = claims.get("azp", claims["aud"])  # with several audiences, it must say for which it was made
        if claims.get("nonce") != self._derive("nonce") or party not in (settings.client_id, [settings.client_id]):
            raise id_tokens.refusal("the ID token was made for another login or client")
        return self._complete(Identity(settings, claims), str(tokens.get("access_token", "")), rules)

    def _derive(self, purpose: str) -> str:
        return _hash(f"{purpose} {self.provider.settings.name} {self.secret}")

    def _redeem(self, code: str) -> Json:
        provider, settings = self.provider, self.provider.settings
        url = provider.endpoint("token_endpoint")
        form = {
            "grant_type": "authorization_code", "code": code, "redirect_uri": self.redirect_uri,
            "code_verifier": self._derive("verifier"), "client_id": settings.client_id,
        }
        if not settings.secret_file:
            return provider.request(url, form=form)
        try:
            secret = read_secret_file(settings.secret_file)
        except errors.ConfigError as error:  # visitors see this, and the path may be the secret itself
            raise provider.error(str(error).replace(settings.secret_file, "(secret_file)")) from None
        if provider.supports(_AUTH_METHODS, "client_secret_post") and not provider.supports(
            _AUTH_METHODS, "client_secret_basic"
        ):
            return provider.request(url, form=form | {"client_secret": secret})
        pair = f"{quote(form.pop('client_id'), safe='')}:{quote(secret, safe='')}"
        return provider.request(url, f"Basic {base64.b64encode(pair.encode()).decode()}", form)

    def _complete(self, identity: Identity, access_token: str, rules: Sequence[Rule]) -> Identity:
        """Add the claims that some providers give only at the userinfo endpoint."""
        if (identity.groups and identity.email) or not self.provider.has("userinfo_endpoint"):
            return identity
        try:
            info = self.provider.request(self.provider.endpoint("userinfo_endpoint"), f"Bearer {access_token}")
        except ProviderError:
            for rule in (it for it in rules if it.provider == identity.provider.name):
                if identity.meets(rule):
                    break
                if (rule.group and not identity.groups) or (rule.email and not identity.email):
                    raise  # a later rule must not apply in place of this one
            return identity
        if info.get("sub") != identity.subject:
            raise self.provider.error("its userinfo endpoint describes another subject than the ID token")
        source = identity.claims if identity.email else info  # an address and its verification belong together
        email = {name: source.get(name) for name in ("email", "email_verified")}
        groups = {} if identity.groups else {identity.groups_claim: identity._replace(claims=info).groups}
        return identity._replace(claims=info | identity.claims | groups | email)


def _hash(text: str) -> str:
    return base64url.encode(hashlib.sha256(text.encode()).digest())
