"""Reads an S3 access key and its secret from the files in which other programs keep them.

A file must be valid in one format as a whole, since a misread value would become a working secret. No message quotes a
value.
"""

import configparser
import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access import key_format
from p2pfs.base import ini
lazy from p2pfs.client import compose_file

MAX_BYTES = 256 * 1024
_PAIRS = (
    ("aws_access_key_id", "aws_secret_access_key"), ("minio_root_user", "minio_root_password"),
    ("minio_access_key", "minio_secret_key"), ("p2pfs_s3_access_key", "p2pfs_s3_secret_key"),
    ("access_key_id", "secret_access_key"), ("access_key", "secret_key"),
    ("accesskey", "secretkey"), ("accesskeyid", "secretaccesskey"),
)
"""The names of an access key and of its secret, in lowercase. The last two pairs are those in JSON."""
_TOKENS = ("aws_session_token", "session_token", "sessiontoken")
_KEYS = [name for pair in _PAIRS for name in pair]
_NAMES = frozenset((*_KEYS, *(f"{it}_file" for it in _KEYS), *_TOKENS))
_START = re.compile(r"(?:(?:export|set|declare -x)\s+|\$env:)?", re.IGNORECASE)
_QUOTED = "|".join(f"{pair[0]}[^{pair}]*{pair[1]}" for pair in ini.QUOTES)
_SETTING = re.compile(rf"([\w.]+)\s*=\s*({_QUOTED}|\S*)(?:\s+|$)")
_PLACEHOLDER = re.compile(
    r"<.*>|\{\{.*\}\}|\$\{.*\}|\$\(.*\)|%\w+%|\*+[a-z_-]*|\[[a-z_-]+\]|your[_-][a-z_-]+|\W?REDACTED\W?"
    r"|[a-z+]+://.+|ENC\[.*\]", re.IGNORECASE,
)
"""Also what a secret manager replaces: a URL such as 1Password's op://, and the ciphertext of SOPS."""
_CSV_HEADER = re.compile(
    r"""access[ _]key[ _]id["' \xa0]*([,;\t|])|([,;\t|])["' \xa0]*access[ _]key[ _]id["' \xa0]*$""", re.IGNORECASE
)
_CSV_COLUMNS = {"access key id": "access_key_id", "secret access key": "secret_access_key", "user name": "name"}
_FORMS = (
    "lines such as AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…, a compose file, an AWS credentials or CSV file, "
    "rclone.conf, or mc's --json output"
)

Records = Iterable[tuple[str, Mapping[str, object]]]
"""A file's fields by their names in lowercase, for each profile."""


class Credentials(NamedTuple):
    """An access key, with the name and the expiry that its file gives it."""

    access_key: str
    secret_key: str
    name: str = ""
    expires: float | None = None
    """Unix time in seconds."""

    def __repr__(self) -> str:
        return f"Credentials({self.access_key!r})"


def parse(data: bytes, source: str, profile: str | None = None) -> Credentials:
    """Return the one key in a file, or in its section `profile`. `source` names it in messages. Raises UsageError."""
    if len(data) > MAX_BYTES:
        raise errors.UsageError(f"{source} has over {MAX_BYTES} bytes; is it the right file?")
    try:
        text = ini.decode(data, "input from", source).strip(ini.PADDING)
        return _select([it for it in _format_of(text)(text) if it[1]], profile)
    except errors.ConfigError as error:
        raise errors.UsageError(str(error)) from None
    except errors.UsageError as error:
        raise errors.UsageError(f"{source}: {error}") from None


def is_csv(data: bytes) -> bool:
    """Return whether a file that `parse` accepted is a table, as AWS's console writes."""
    return _format_of(ini.decode(data, "input", "").strip(ini.PADDING)) is _csv_records


def _format_of(text: str) -> Callable[[str], Records]:
    lines = [it for it in text.split("\n") if it.strip(ini.PADDING)[:1] not in ("", "#", ";")]
    if re.match(r"\{|\[\s*\{", text):
        return _json_records
    if lines and lines[0].lstrip(ini.PADDING).startswith("["):
        return _ini_records
    if any(re.match(r"""["']?services["']? *:""", it) for it in lines):
        return _compose_records
    return _csv_records if any(map(_CSV_HEADER.search, lines)) else _env_records


def _select(records: list[tuple[str, Mapping[str, object]]], profile: str | None) -> Credentials:
    sections = ", ".join(name[:40] for name, _ in records[:20] if name)
    chosen = [fields for name, fields in records if profile in (None, name)]
    if profile is not None and not chosen:
        raise errors.UsageError(f"there is no key in a profile {profile[:40]!r}; profiles: {sections or 'none'}")
    if sections and any(it != chosen[0] for it in chosen):
        raise errors.UsageError(f"there are several profiles; choose one with --profile: {sections}")
    found = {it for fields in chosen for it in _credentials(fields)}
    if not found:
        raise errors.UsageError(f"no access key found; expected {_FORMS}")
    if len(found) > 1:
        raise errors.UsageError(f"there are {len(found)} different keys; import one at a time")
    return found.pop()


def _credentials(fields: Mapping[str, object]) -> Iterator[Credentials]:
    if any(map(fields.get, _TOKENS)):
        raise errors.UsageError("this is a temporary key with a session token, which cannot be imported")
    if fields.get("accountstatus") in ("disabled", "off") or fields.get("status") == "Inactive":
        raise errors.UsageError("this key is disabled")
    if name := next((it for it in _KEYS if fields.get(f"{it}_file")), ""):
        raise errors.UsageError(f"{name.upper()}_FILE takes the value from another file; enter the key at the prompt")
    for access_name, secret_name in _PAIRS:
        access_key, secret_key = fields.get(access_name), fields.get(secret_name)
        if not access_key and not secret_key:
            continue
        if not access_key or not secret_key:
            raise errors.UsageError(f"{(secret_name if access_key else access_name).upper()} is missing or empty")
        if not isinstance(access_key, str) or not key_format.ACCESS_KEY.fullmatch(access_key):
            raise errors.UsageError(key_format.ACCESS_KEY_RULE)
        if not isinstance(secret_key, str) or not key_format.SECRET_KEY.fullmatch(secret_key):
            raise errors.UsageError(f"{key_format.SECRET_KEY_RULE}, without spaces")
        if _PLACEHOLDER.fullmatch(secret_key):
            raise errors.UsageError("the secret key looks like a placeholder; if it is real, enter it at the prompt")
        expires = parse_expiry(fields.get("expiration"))
        yield Credentials(access_key, secret_key, str(fields.get("name") or ""), expires)


def parse_expiry(text: object) -> float | None:
    """Return Unix time in seconds, or None for a key that does not expire. Raises UsageError."""
    if not text:
        return None
    try:
        time = datetime.fromisoformat(str(text))
    except ValueError:
        raise errors.UsageError("the expiration must be a time such as 2030-01-31T12:00:00Z") from None
    seconds = time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    return seconds if seconds > 0 else None  # MinIO writes the year 1970 or 1 for "never"


def _json_records(text: str) -> Records:
    """Yield the objects of a JSON document, or of several in a row, with their names in lowercase."""
    decoder, position = json.JSONDecoder(), 0
    while start := re.compile(r"\S").search(text, position):
        try:
            document, position = decoder.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            raise errors.UsageError(f"line {error.lineno} is not valid JSON") from None
        except (ValueError, RecursionError):
            raise errors.UsageError("this is not valid JSON") from None
        for item in document if isinstance(document, list) else [document]:
            if isinstance(item, dict):
                fields = item["AccessKey"] if isinstance(item.get("AccessKey"), dict) else item  # aws iam wraps it
                yield "", {name.lower(): value for name, value in fields.items()}


def _csv_records(text: str) -> Records:
    """Yield the rows that have a key, by user name. Lines above the header are skipped."""
    lines = io.StringIO(text)
    header = next(filter(None, map(_CSV_HEADER.search, lines)), None)
    if header is None:
        return
    reader = csv.reader([header.string, *lines], delimiter=header[1] or header[2], skipinitialspace=True)
    try:
        titles, *rows = ([ini.unquote(cell.strip(ini.PADDING)) for cell in row] for row in reader)
    except csv.Error:
        raise errors.UsageError("this is not valid CSV") from None
    columns = [_CSV_COLUMNS.get(it.lower().replace("_", " ")) for it in titles]
    for row in rows:
        if any(row[len(titles) :]):  # a comma in an unquoted password would shift the key's columns
            raise errors.UsageError("a row has more cells than the header; put a password with a comma in quotes")
        fields = {name: cell for name, cell in zip(columns, row, strict=False) if name and cell}
        if row != titles and fields.keys() - {"name"}:
            yield fields.get("name", ""), fields


def _compose_records(text: str) -> Records:
    return compose_file.environments(text, _NAMES)


def _ini_records(text: str) -> Records:
    """Read AWS's and rclone's files with the parser that aws uses."""
    parser = configparser.RawConfigParser(default_section="\n")
    try:
        parser.read_string(text)
    except (configparser.Error, AttributeError) as error:  # it raises the latter for a continued line without a name
        line = getattr(error, "lineno", None) or next(iter(getattr(error, "errors", ())), "?")[0]
        raise errors.UsageError(f"line {line} is no section or setting, or sets one twice") from None
    for section in parser.sections():
        fields = {name: value for name, value in parser.items(section) if name in _NAMES}
        if quoted := [name for name, value in fields.items() if ini.unquote(value) != value or value[:1] == "`"]:
            raise errors.UsageError(f"programs differ on whether the quotes are part of {quoted[0]}; remove them")
        yield section.strip().removeprefix("profile "), fields


def _env_records(text: str) -> Records:
    """Read a file of assignments. With any other line it is a program, or a format that we do not know."""
    fields: dict[str, str] = {}
    for number, line in enumerate(text.split("\n"), 1):
        try:
            for name, value in _settings(line.strip(ini.PADDING)):
                if fields.setdefault(name, value) != value:
                    raise errors.UsageError(f"{name.upper()} is set twice; import one key at a time")
        except errors.UsageError as error:
            raise errors.UsageError(f"line {number}: {error}") from None
    yield "", fields


def _settings(line: str) -> Iterator[tuple[str, str]]:
    """Yield the known names and their values. A line may have several, as after `export`."""
    line, position, name = _START.sub("", line, count=1), 0, ""
    while match := _SETTING.match(line, position):
        position, name = match.end(), match[1].lower()
        if ini.unquote(match[2]) == match[2] and match[2].startswith(tuple(pair[0] for pair in ini.QUOTES)):
            raise errors.UsageError("the quotes of a value do not match")
        if name in _NAMES:
            if re.match(r"=\s|\s+=\s+#", line[match.end(1) :]):  # to a shell or to compose, the value is empty
                raise errors.UsageError(f"the value of {name.upper()} starts with a space")
            yield name, _value(name, match[2])
    if line[position : position + 1] not in ("", "#", ";", "\\"):
        if not name:
            raise errors.UsageError(f"this is no assignment; expected {_FORMS}")
        if name in _NAMES:
            raise errors.UsageError(f"the value of {name.upper()} has a space")


def _value(name: str, text: str) -> str:
    value = ini.unquote(text)
    # A shell acts on these, and `docker run --env-file` does not: the file does not tell which one read it.
    special = r"[$\\`]" if value != text else r"""[$\\`;&|<>()"']"""
    if not text.startswith("'") and re.search(special, value):
        raise errors.UsageError(
            f"a shell would not read {name.upper()} as it is; put the value that applications use in single quotes"
        )
    return value
