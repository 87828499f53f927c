"""Parses the INI files: node.ini, client.ini and that of `apply`.

Unambiguous variations are accepted. Obvious mistakes that would otherwise be taken literally, such as a comment after a
path, are rejected with a message that shows the correct form.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from typing import NamedTuple
lazy import difflib

from p2pfs import errors

KnownKeys = Mapping[str, Collection[str]]
"""The valid keys of each section. `cluster NAME` matches [cluster work], [cluster home] and so on."""

_SETTING = re.compile(r"([^=:]*)[=:](.*)")
_HEADER = re.compile(r"\[([^]]+)\](.*)")
_AFTER_HEADER = re.compile(r"[^\w#;/]*(?:[#;]|//|$)")
"""Punctuation or a comment, which cannot be meant as a setting."""
_JSON_LINE = re.compile(r'[]{}"]|\[\s*(?:[{"]|$)')
QUOTES = ('""', "''", "“”", "„“", "\u2018\u2019", "«»")
PADDING = " \t\r\n\xa0\ufeff"
"""What editors leave around a name or value, including a byte-order mark."""
_COMMENT = re.compile(r"\s[#;]")
INLINE_COMMENT_HINT = "a comment needs a line of its own; after a value it is part of the value"
OWN_LINE_HINT = "each [section] and each setting needs a line of its own, indented no further than the one before"
_PATH_MISTAKES = (
    (_COMMENT, INLINE_COMMENT_HINT),
    # A placeholder that a shell, systemd, configparser, a template or the reader of a manual should have replaced.
    (re.compile(r"(?:^|/)(\$\w{1,24}|\$?\{[^/]{1,24}\}|%\w|%\(\w{1,24}\)s|<[^/]{1,24}>)(?=/|$)"),
     "{} is not expanded here; use ~ for the home directory, or an absolute path"),
    (re.compile(r"^\w{1,8}:(?=[/\\])"), "{} is not a valid path prefix; use an absolute path"),  # file:///srv, C:\data
    (re.compile(r"[,;]+$"), "{} is not allowed at the end of a path"),  # left behind by spreadsheets
)
"""Patterns of mistakes in a path, with their messages. Only the match is quoted, because the rest may be a secret."""


class Setting(NamedTuple):
    """The raw text of a value and its location."""

    text: str
    location: str


# --- the file ----------------------------------------------------------------------------------------

def decode(data: bytes, description: str, path: str) -> str:
    """Decode a file as UTF-8, and normalize line endings. Raises ConfigError."""
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise errors.ConfigError(
            f"the {description} {path} is not UTF-8 text (byte {error.start}, in line {line}); save it as UTF-8"
        ) from None
    if "\0" in text:  # UTF-16 without a byte-order mark, or damage from a power loss
        raise errors.ConfigError(f"the {description} {path} has zero bytes in it; save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse(text: str, path: str, known: KnownKeys) -> dict[str, Setting]:
    """Like `parse_sections`, but return the settings by `section.key`."""
    sections = parse_sections(text, path, known)
    return {f"{section}.{key}": it for section, settings in sections.items() for key, it in settings.items()}


def parse_sections(text: str, path: str, known: KnownKeys) -> dict[str, dict[str, Setting]]:
    """Return a file's sections, also the empty ones. `path` is used in messages. Raises ConfigError.

    The syntax is that of `configparser`, which takes quadratic time on some files: `[section]`, `key = value` or `key:
    value`, and whole-line comments that start with # or ;. A value continues on lines that are indented further, even
    across comments and blank lines. Unlike there, JSON need not be indented, and a setting is never dropped: it is an
    error after a header, or as a part of the previous value.
    """
    values: dict[str, list[str]] = {}
    locations: dict[str, str] = {}
    sections: dict[str, dict[str, Setting]] = {}
    section = name = ""
    depth = 0
    for number, line in enumerate(text.split("\n"), 1):
        content, location = line.strip(), f"{path} line {number}"
        indent = len(line) - len(line.lstrip())
        if not content or content[0] in "#;":
            continue
        if name and (indent > depth or _continues_json(values[name], content)):
            if _is_misplaced(content, section, known):
                raise errors.ConfigError(f"{location}: {OWN_LINE_HINT}")
            values[name].append(content)
        elif match := _HEADER.match(content):
            if not _AFTER_HEADER.match(match[2]):
                raise errors.ConfigError(f"{location}: text follows the header; {OWN_LINE_HINT}")
            section, name = _section(match[1], sections, location, known), ""
            sections[section] = {}
        else:
            key, value = match.groups() if (match := _SETTING.match(content)) else ("", "")
            name, depth = _name(section, key.strip().lower(), values, location, known), indent
            values[name], locations[name] = [value.strip()], location
    for name, lines in values.items():
        section, _, key = name.rpartition(".")
        sections[section][key] = Setting("\n".join(lines), locations[name])
    return sections


def _continues_json(lines: list[str], content: str) -> bool:
    """No setting or header begins as such a line does."""
    start = lines[0] or (lines[1] if len(lines) > 1 else content)
    return start[0] in "{[" and _JSON_LINE.match(content) is not None


def _is_misplaced(content: str, section: str, known: KnownKeys) -> bool:
    """Return whether a line that continues a value is a header, or a setting of the section."""
    if header := _HEADER.match(content):
        return _kind(" ".join(header[1].split()), known) in known
    key, equals, _ = content.partition("=")
    return bool(equals) and key.strip().lower() in known[_kind(section, known)]


def _section(section: str, sections: Collection[str], location: str, known: KnownKeys) -> str:
    section = " ".join(section.split())
    if section in sections:
        raise errors.ConfigError(f"{location}: [{section}] appears twice")
    if _kind(section, known) not in known:
        raise errors.ConfigError(f"{location}: there is no section [{section[:40]}]{did_you_mean(section, known)}")
    return section


def _kind(section: str, known: KnownKeys) -> str:
    """Return the key under which `known` lists a section."""
    word, _, name = section.partition(" ")
    named = f"{word} NAME"
    return named if name and named in known else section


def _name(section: str, key: str, seen: Collection[str], location: str, known: KnownKeys) -> str:
    if not section:
        raise errors.ConfigError(f"{location}: this line comes before the first [section]")
    if not key:
        # Do not quote the line, which may be a secret.
        raise errors.ConfigError(f"{location}: neither a [section] nor key = value")
    check_key(section, key, location, known)
    name = f"{section}.{key}"
    if name in seen:
        raise errors.ConfigError(f"{location}: {key} appears twice in [{section}]")
    return name


def check_key(section: str, key: str, location: str, known: KnownKeys) -> None:
    """Raise ConfigError, with a suggestion, if the section has no such key."""
    keys = known[_kind(section, known)]
    if key not in keys:
        elsewhere = [f"[{other}] {key}" for other, other_keys in known.items() if key in other_keys]
        hint = f"; did you mean {elsewhere[0]}?" if elsewhere else did_you_mean(key, keys)
        raise errors.ConfigError(f"{location}: [{section}] has no option {key[:40]}{hint}")


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a message suffix that suggests the closest known name, or lists them all."""
    names = list(known)
    matches = difflib.get_close_matches(name, names, n=1, cutoff=0.5)
    return f"; did you mean {matches[0]}?" if matches else f"; there are {', '.join(names)}"


# --- values ------------------------------------------------------------------------------------------

def unquote(text: str) -> str:
    """Return the text without the quotes around it, if it has only that pair."""
    is_quoted = len(text) > 1 and text[0] + text[-1] in QUOTES and text[-1] not in text[1:-1]
    return text[1:-1] if is_quoted else text


def has_comment(text: str) -> bool:
    """Return whether a value seems to end with a comment."""
    return _COMMENT.search(text) is not None


def trim_variable_names(environ: MutableMapping[str, str]) -> None:
    """Rename the variables that an env file gave a byte-order mark or a space, so that they are not overlooked."""
    for name in list(environ):
        trimmed = name.strip(PADDING)
        if trimmed != name and trimmed.startswith(("P2PFS_", "MINIO_")):
            environ.setdefault(trimmed, environ.pop(name))


def read_value[T](text: str, parse: Callable[[str], T]) -> T:
    """Parse a value as written or, failing that, without surrounding quotes. Raises what `parse` raises."""
    text = text.strip().strip(PADDING)
    try:
        return parse(text)
    except errors.UsageError as error:
        if text[:1] + text[-1:] in QUOTES and len(text) > 1:
            try:
                return parse(text[1:-1])
            except errors.UsageError as unquoted_error:
                # Several pairs of quotes belong to the entries of a list.
                raise (error if unquote(text) == text else unquoted_error) from None
        if has_comment(text):
            raise errors.UsageError(INLINE_COMMENT_HINT) from None
        raise


def read_path(text: str) -> str:
    """Return the absolute path, with a leading ~ expanded. Raises UsageError.

    Likely mistakes are rejected, because a node would create a directory of that name and start in it. A path that
    already exists is accepted.
    """
    path = os.path.expanduser(text)
    if path.startswith("~"):
        # Do not quote the value: the user may have entered a secret instead of its path.
        raise errors.UsageError("the leading ~ names no user with a home directory; use an absolute path")
    if text[:1] + text[-1:] in QUOTES and not os.path.lexists(path):
        raise errors.UsageError("write the path without quotes")
    for pattern, advice in _PATH_MISTAKES:
        match = pattern.search(path)
        if match and not os.path.lexists(path[: (path + "/").index("/", match.end())]):
            raise errors.UsageError(advice.format(match[0].strip("/")))
    return absolute(path)


def absolute(path: str) -> str:
    """Return the absolute path. Raises UsageError if the working directory was removed."""
    try:
        return os.path.abspath(path)
    except FileNotFoundError:
        raise errors.UsageError("the current directory was removed; use an absolute path") from None
