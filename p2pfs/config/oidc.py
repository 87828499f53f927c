"""The values of `[oidc]`: identity providers, and the rules that give their users rights."""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.base.terminal import is_text
from p2pfs.config import list_syntax, value_types
from p2pfs.config.value_types import Kind, is_url

MAX_CHARS = 16_384
FILES = ("secret_file", "ca_file", "jwks_file")
"""The fields of a provider that are paths."""
LIFETIME = value_types.duration("1m", "7d")
_ROLE = value_types.choice("read", "store", "admin")
_QUOTING = 'write field=value, and a value with spaces or commas as field="a b"'
_WORD = re.compile(r'(?:[^\s,"]|"[^"\n]*")+|[,\n"]')


class Provider(NamedTuple):
    """An issuer of tokens. With a `client_id`, the console offers it for logins."""

    name: str
    issuer: str = ""
    client_id: str = ""
    secret_file: str = ""
    ca_file: str = ""
    jwks_file: str = ""
    scopes: str = ""
    groups_claim: str = ""
    name_claim: str = ""

    @property
    def files(self) -> dict[str, str]:
        """The paths that it names, by field."""
        return {field: path for field in FILES if (path := getattr(self, field))}


class Rule(NamedTuple):
    """Gives a role, or the rights of an access key, to the tokens that meet all its conditions."""

    provider: str
    audience: str = ""
    subject: str = ""
    email: str = ""
    group: str = ""
    role: str = ""
    key: str = ""
    lifetime: str = ""

    @property
    def lifetime_s(self) -> int:
        """The longest session under this rule."""
        return int(LIFETIME.parse(self.lifetime or "12h"))


def _check_length(text: str) -> None:
    if len(text) > MAX_CHARS:
        raise errors.UsageError(f"the value is longer than {MAX_CHARS} characters")


def _split(text: str) -> Iterator[list[str]]:
    """Yield the words of each entry, which begins with the one word that is no `field=value`."""
    words: list[str] = []
    is_separated = True
    for word in _WORD.findall(list_syntax.unwrap(text)):
        if word == '"':
            raise errors.UsageError("a quotation mark is not closed")
        if word in (",", "\n"):
            is_separated = True
            continue
        if words and "=" not in word:
            if not is_separated:
                raise errors.UsageError(_QUOTING)
            yield words
            words = []
        words.append(word.replace('"', ""))
        is_separated = False
    if words:
        yield words


def _parse_entry[Entry: (Provider, Rule)](shape: type[Entry], name: str, *words: str) -> Entry:
    # Messages quote no value: a secret may have been written in place of its file.
    if not re.fullmatch(r"\w[\w.-]{0,31}", name, re.ASCII):
        raise errors.UsageError("each entry begins with a provider's name: up to 32 letters, digits and _.-")
    if not words:
        raise errors.UsageError(f"an entry has no fields; {_QUOTING}")
    fields: dict[str, str] = {}
    for field, _, value in (word.partition("=") for word in words):
        if field not in shape._fields[1:]:
            raise errors.UsageError(f"{name} has an unknown field; there are: {', '.join(shape._fields[1:])}")
        if field in fields or not value or not is_text(value):
            raise errors.UsageError(f"{name}: {field} needs one printable value")
        if ini.unquote(value) != value:  # it would silently match nobody
            raise errors.UsageError(f'{name}: {field} can only be quoted as {field}="a b"')
        fields[field] = str(value_types.PATH.parse(value)) if field in FILES else value
    return shape(name, **fields)


def _provider_mistakes(provider: Provider) -> Iterator[str]:
    needs_discovery = provider.client_id or not provider.jwks_file
    if not provider.issuer or (needs_discovery and (not is_url(provider.issuer) or "?" in provider.issuer)):
        yield "issuer must be the provider's URL, exactly as its tokens have it"
    if "/.well-known/" in provider.issuer:
        yield "give the issuer without /.well-known/openid-configuration"
    if provider.ca_file and not provider.issuer.lower().startswith("https:"):
        yield "with a ca_file, the issuer must be https://"
    if (provider.secret_file or provider.scopes) and not provider.client_id:
        yield "secret_file and scopes need a client_id"


def _rule_mistakes(rule: Rule) -> Iterator[str]:
    if not (rule.subject or rule.email or rule.group):
        yield "a rule needs a subject, email or group; subject=* admits everyone whom the provider knows"
    if rule.role and _ROLE.parse(rule.role) != rule.role:
        yield "write the role in lowercase"
    if rule.lifetime:
        LIFETIME.parse(rule.lifetime)


def _s3_rule_mistakes(rule: Rule) -> Iterator[str]:
    if not (rule.audience and rule.key) or rule.role:
        yield "a rule for S3 needs an audience and a key, and has no role"
    yield from _rule_mistakes(rule)


def _console_rule_mistakes(rule: Rule) -> Iterator[str]:
    if bool(rule.role) == bool(rule.key) or rule.audience:
        yield "a rule for the console needs either a role or a key; its audience is the provider's client_id"
    yield from _rule_mistakes(rule)


def _show(entries: Iterable[Provider | Rule]) -> str:
    def words(entry: Provider | Rule) -> Iterator[str]:
        yield entry[0]
        for field, value in zip(entry._fields[1:], entry[1:], strict=True):
            if value:
                yield f'{field}="{value}"' if re.search(r"[\s,]", value) else f"{field}={value}"

    return ", ".join(" ".join(words(it)) for it in entries)


def _entries[Entry: (Provider, Rule)](
    shape: type[Entry], mistakes: Callable[[Entry], Iterator[str]], allowed: str
) -> Kind[tuple[Entry, ...]]:
    def parse(text: str) -> tuple[Entry, ...]:
        _check_length(text)
        entries = tuple(_parse_entry(shape, *words) for words in _split(text))
        for entry in entries:
            for mistake in mistakes(entry):
                raise errors.UsageError(f"{entry[0]}: {mistake}")
        _check_length(_show(entries))  # a written configuration must load again
        return entries

    return Kind(f"{shape.__name__.lower()}s", f"{allowed}, separated by commas or lines; or empty", parse, _show)


def _parse_origin(text: str) -> str:
    if text and (not is_url(text) or urlsplit(text).path.strip("/") or "?" in text):
        raise errors.UsageError("give a URL without a path, such as https://files.example.org")
    origin = text.rstrip("/").lower()  # as browsers write it, since it is compared with their Host
    return origin.removesuffix(":443" if origin.startswith("https:") else ":80")


def inconsistencies(
    providers: tuple[Provider, ...], s3_rules: Iterable[Rule], console_rules: Iterable[Rule]
) -> Iterator[tuple[str, str]]:
    """Yield each option that does not fit the others, with the reason."""
    by_name = {it.name: it for it in providers}
    if not len(providers) == len(by_name) == len({it.issuer for it in providers}):
        yield "oidc.providers", "two providers have the same name or issuer"
    for option, rules in (("oidc.s3_rules", s3_rules), ("oidc.console_rules", console_rules)):
        for rule in rules:
            if rule.provider not in by_name:
                yield option, f"{option} names {rule.provider}, which is not in oidc.providers"
            elif not (rule.audience or by_name[rule.provider].client_id):
                yield option, f"the provider {rule.provider} needs a client_id for console logins"


_WHO = "[subject=PATTERN] [email=PATTERN] [group=NAME]"
PROVIDERS = _entries(Provider, _provider_mistakes, "NAME issuer=URL [FIELD=VALUE ...]")
S3_RULES = _entries(Rule, _s3_rule_mistakes, f"PROVIDER audience=NAME {_WHO} key=ACCESS_KEY [lifetime=12h]")
CONSOLE_RULES = _entries(Rule, _console_rule_mistakes, f"PROVIDER {_WHO} role=ROLE or key=ACCESS_KEY [lifetime=12h]")
ORIGIN = Kind("URL", "http:// or https:// with a host name, or empty", _parse_origin)
