"""The values of `[s3] webhooks` and `[alerts]`: the targets of event notifications and of alerts."""

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.config import list_syntax
from p2pfs.config.value_types import PATH, Kind, is_url

DISCARD = "discard"
"""In place of a URL: delete this webhook's events."""
MAX_WEBHOOKS = 64
ALLOWED = "NAME URL [token_file=PATH] [ca_file=PATH], separated by commas or lines; or empty"
ALERT_FORMATS = ("ntfy", "slack", "json")
_FILES = ("token_file", "ca_file")
_NEXT = rf"""["']?[\w.-]{{1,63}}["']?[^\S\n]+["']?(?:https?://|{DISCARD})"""
_BETWEEN_WEBHOOKS = re.compile(
    rf"""\n|;(?= ?{_NEXT})|(?<!\S),|,(?=[\s,]|$|{_NEXT}|https?://|(?:{"|".join(_FILES)})=)""", re.IGNORECASE
)
"""A URL may contain commas and semicolons, so one separates only before what is clearly no part of it."""


class Webhook(NamedTuple):
    """A target of event notifications."""

    name: str
    url: str
    token_file: Path | None = None
    ca_file: Path | None = None

    def __str__(self) -> str:
        return " ".join([self.name, self.url, *(f"{it}={getattr(self, it)}" for it in _FILES if getattr(self, it))])


def by_unique_name(webhooks: Iterable[Webhook]) -> dict[str, Webhook]:
    """Name the targets of alerts, which may share a format: `slack`, `slack-2` and so on."""
    counts: Counter[str] = Counter()
    named = {}
    for it in webhooks:
        counts[it.name] += 1
        named[it.name if counts[it.name] == 1 else f"{it.name}-{counts[it.name]}"] = it
    return named


def _parse_all(text: str) -> tuple[Webhook, ...]:
    entries = (ini.unquote(it.strip()).split() for it in _BETWEEN_WEBHOOKS.split(list_syntax.unwrap(text)))
    webhooks = tuple(_parse(*map(ini.unquote, words)) for words in entries if words)
    if len(webhooks) > MAX_WEBHOOKS:
        raise errors.UsageError(f"there may be up to {MAX_WEBHOOKS} webhooks")
    return webhooks


def _parse_for_events(text: str) -> tuple[Webhook, ...]:
    webhooks = _parse_all(text)
    if len({it.name for it in webhooks}) < len(webhooks):
        raise errors.UsageError("the webhooks need different names")
    return webhooks


def _parse(name: str, url: str = "", *options: str) -> Webhook:
    # Messages quote only a valid name: a token may have been written anywhere else.
    if not re.fullmatch(r"\w[\w.-]{0,62}", name, re.ASCII) or not url:
        raise errors.UsageError(f"a webhook needs a name of letters, digits and _.-, then a URL; allowed: {ALLOWED}")
    if url != DISCARD and not is_url(url):
        raise errors.UsageError(
            f"the URL of {name} must be http:// or https://, in ASCII, without a user, password or fragment"
        )
    files = {key: path for key, _, path in (option.partition("=") for option in options)}
    if len(files) < len(options) or not all(key in _FILES and path for key, path in files.items()):
        raise errors.UsageError(f"the URL of {name} may only be followed by token_file=PATH and ca_file=PATH")
    if "ca_file" in files and not url.lower().startswith("https:"):
        raise errors.UsageError(f"{name} has a ca_file, so its URL must be https://")
    return Webhook(name, url, **{key: PATH.parse(path) for key, path in files.items()})


def _parse_for_alerts(text: str) -> tuple[Webhook, ...]:
    is_bare = ini.unquote(text).lower().startswith("http")
    if is_bare or any(it.name not in ALERT_FORMATS or it.url == DISCARD for it in _parse_all(text)):
        raise errors.UsageError(f"write the format before each URL: {', '.join(ALERT_FORMATS)}")
    return _parse_all(text)


def _parse_command(text: str) -> str:
    if not text.isprintable():
        raise errors.UsageError("give one line; put more into a script")
    return text


def _show(webhooks: Iterable[Webhook]) -> str:
    return ", ".join(map(str, webhooks))


def _redact(webhooks: Iterable[Webhook]) -> str:
    """Many services put a secret into the path or the query."""
    return _show(it._replace(url=re.sub(r"(//[^/?]+)[/?].+", r"\1/...", it.url)) for it in webhooks)


WEBHOOKS = Kind[tuple[Webhook, ...]]("webhooks", ALLOWED, _parse_for_events, _show, _redact)
ALERT_WEBHOOKS = Kind("webhooks", ALLOWED.replace("NAME", "FORMAT"), _parse_for_alerts, _show, _redact)
COMMAND = Kind("command", "a line for /bin/sh, or empty", _parse_command, redact=lambda it: "(set)" if it else "")
