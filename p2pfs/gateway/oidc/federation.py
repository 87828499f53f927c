"""The configured providers, and the rules that decide what their users get. Without a rule, they get nothing."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.access.principal import subject_name, user_name
from p2pfs.config.oidc import Provider, Rule
from p2pfs.formats.problems import printable_text
from p2pfs.gateway.common.settings import OidcSettings
from p2pfs.gateway.oidc.provider import Json, ProviderClient
from p2pfs.s3_formats.access.policy_conditions import as_pattern, matches
lazy from p2pfs.gateway.oidc import id_tokens

_UNVERIFIED = (
    ". Rules with email= need an address with email_verified, which providers such as Entra ID and Authentik omit or "
    "set to false; use subject= or group="
)


class Identity(NamedTuple):
    """A person or service account, as verified claims describe it."""

    provider: Provider
    claims: Json

    @property
    def subject(self) -> str:
        """The provider's permanent name for it."""
        return str(self.claims["sub"])

    @property
    def email(self) -> str:
        """The address if the provider has verified it, since users can often enter any."""
        email = self.claims.get("email")
        return email if isinstance(email, str) and self.claims.get("email_verified") in (True, "true") else ""

    @property
    def groups_claim(self) -> str:
        """The claim that lists its groups."""
        return self.provider.groups_claim or "groups"

    @property
    def groups(self) -> list[str]:
        """The names of its groups."""
        return self.values(self.groups_claim)

    @property
    def user(self) -> str:
        """Its name in logs and events."""
        name = next(iter(self.values(self.provider.name_claim or "preferred_username")), "")
        return user_name(f"{self.provider.name}/{name or self.email or self.subject}")

    @property
    def session_name(self) -> str:
        """Its name in policies. Unlike `user`, it is unique, and nobody can choose it."""
        return subject_name(self.provider.name, self.subject)

    def values(self, claim: str) -> list[str]:
        """Return the strings of a claim. If there is none of that name, dots lead into nested objects."""
        value: Any = self.claims
        for name in [claim] if claim in self.claims else claim.split("."):
            value = value.get(name) if isinstance(value, dict) else None
        return [it for it in (value if isinstance(value, list) else [value]) if isinstance(it, str)]

    def meets(self, rule: Rule) -> bool:
        """Return whether all conditions of the rule hold."""
        return (
            rule.provider == self.provider.name
            and (not rule.audience or rule.audience in self.values("aud"))
            and (not rule.subject or matches(self.subject, as_pattern(rule.subject)))
            and (not rule.email or (self.email != "" and matches(_fold(self.email), as_pattern(_fold(rule.email)))))
            and (not rule.group or rule.group in self.groups)
        )

    def first_rule(self, rules: Sequence[Rule], description: str) -> Rule:
        """Return the first rule that it meets. Raises Forbidden, with what an admin needs to write one."""
        rule = next(filter(self.meets, rules), None)
        if rule is None:
            lacks_email = not self.email and any(it.email for it in rules if it.provider == self.provider.name)
            raise errors.Forbidden(printable_text(
                f"no rule {description} admits {self.user} (subject: {self.subject}; verified email: "
                f"{self.email or 'none'}; groups: {', '.join(self.groups) or 'none'})"
            ) + _UNVERIFIED * lacks_email)
        return rule


def _fold(email: str) -> str:
    """Lower only ASCII: the Kelvin sign must not become a k."""
    return "".join(it.lower() if it.isascii() else it for it in email)


class Federation:
    """The `[oidc]` section of a gateway process."""

    def __init__(self) -> None:
        self.providers: dict[str, ProviderClient] = {}
        self.rules: list[Rule] = []
        """Those of this gateway: for S3, or for the console."""
        self.console_url = ""

    def configure(self, section: OidcSettings) -> None:
        """Apply what the node sent. An unchanged provider keeps the keys that it sent, since it may be down."""
        known = {it.settings: it for it in self.providers.values() if not it.settings.jwks_file}
        self.rules = [Rule(*it) for it in section.get("rules", ())]
        self.providers = {
            it.name: known.get(it) or ProviderClient(it) for it in map(Provider._make, section.get("providers", ()))
        }
        self.console_url = section.get("console_url", "")

    def identify(self, token: str) -> Identity:
        """Verify a token for the audience of any rule. Raises IdentityRefused or ProviderError."""
        issuer = id_tokens.peek(token)[1].get("iss")
        provider = next((it for it in self.providers.values() if it.settings.issuer == issuer), None)
        if provider is None:
            raise id_tokens.refusal(f"the token's issuer, {issuer!r}, is not in [oidc] providers; a final slash counts")
        audiences = [it.audience for it in self.rules if it.provider == provider.settings.name]
        return Identity(provider.settings, id_tokens.verify(provider, token, audiences))
