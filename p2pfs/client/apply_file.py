"""Reads the file of `apply`, and the files that it names. The node checks the values."""

import os
import re
from collections.abc import Callable

from p2pfs import errors
from p2pfs.admin.verbs import DOCUMENTS, MAX_DECLARATIONS, SETTINGS, Declaration
from p2pfs.base import ini
from p2pfs.formats.json_records import encode
from p2pfs.protocol import wire

MAX_BYTES = 1000 * 1000
"""Limits each file, and all values together, which must fit into one request."""
FROM_FILE = "_file"
_KNOWN = {
    "bucket NAME": [*SETTINGS["bucket"], *(it + FROM_FILE for it in DOCUMENTS)],
    "key NAME": [it + FROM_FILE if it == "secret" else it for it in SETTINGS["key"]],
}


def read_declarations(path: str) -> list[Declaration]:
    """Return the sections of a file, or with `-` of standard input. Raises ConfigError."""
    title = "standard input" if path == "-" else path

    def read_named(name: str, title: str) -> str:
        return _read(os.path.join(os.path.dirname(path), os.path.expanduser(name)), title)

    return parse_declarations(_read(0 if path == "-" else path, title), title, read_named)


def parse_declarations(text: str, title: str, read: Callable[[str, str], str]) -> list[Declaration]:
    """`read` gets the path of a file that the text names, and its title for messages. Raises ConfigError."""
    sections = ini.parse_sections(text, title, _KNOWN)
    if not 0 < len(sections) <= MAX_DECLARATIONS:
        raise errors.ConfigError(f"{title} must have 1 to {MAX_DECLARATIONS} sections: [bucket NAME], [key ACCESS_KEY]")
    declarations, size = [], 0
    for section, settings in sections.items():
        kind, _, name = section.partition(" ")
        values = _values(settings, _KNOWN[f"{kind} NAME"], read)
        declarations.append(Declaration("key" if kind == "key" else "bucket", ini.unquote(name), values))
        if (size := size + len(wire.dump_json(encode(declarations[-1])))) > MAX_BYTES:
            raise errors.ConfigError(f"the settings of {title} have more than {MAX_BYTES} bytes; split the file")
    return declarations


def _values(settings: dict[str, ini.Setting], known: list[str], read: Callable[[str, str], str]) -> dict[str, str]:
    values: dict[str, str] = {}
    for key, (text, location) in settings.items():
        name, text = key.removesuffix(FROM_FILE), ini.unquote(text.strip(ini.PADDING))
        if name in values:
            raise errors.ConfigError(f"{location}: give {name} or {name}{FROM_FILE}, not both")
        if key not in DOCUMENTS and ini.has_comment(text):
            raise errors.ConfigError(f"{location}: {ini.INLINE_COMMENT_HINT}")
        if key not in DOCUMENTS and re.search(rf"(?i)\s(?:{'|'.join(known)})\s*=", text):
            raise errors.ConfigError(f"{location}: {ini.OWN_LINE_HINT}")
        if text and name != key:  # messages do not quote the path, which may be the secret itself
            text = read(text, f"{key} of {location}").strip(ini.PADDING)
        if not text:
            raise errors.ConfigError(f"{location}: {key} is empty")
        values[name] = text
    return values


def _read(path: str | int, title: str) -> str:
    try:
        with open(path, "rb", closefd=path != 0) as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise errors.ConfigError(f"cannot read {title}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise errors.ConfigError(f"{title} has more than {MAX_BYTES} bytes")
    return ini.decode(data, "file", title)
