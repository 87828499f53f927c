"""Implements the hidden command that the completion scripts run on every Tab: finds the candidates for a word.

It is called as `p2pfs-cli __complete bash LINE REPLACED` or `p2pfs-cli __complete words WORD...`. The first output line
is `files` if the shell should add local files, otherwise `names`. The candidates follow, one per line.

bash passes raw text to a completion function and expects raw text back; zsh and fish handle quoting themselves.
"""

import contextlib
import glob
import itertools
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, cast
lazy import os

from p2pfs import errors
from p2pfs.base.terminal import is_text
from p2pfs.cli import usage
lazy from p2pfs.client.api.list_and_remove import NamesApi
lazy from p2pfs.client.client import Client
lazy from p2pfs.client.settings import read_settings

FIXED_VALUES = {
    "--chunker": ("fixed-1MiB", "fixed-256KiB", "fastcdc-1MiB", "fastcdc-256KiB"),
    "--hash": ("sha2-256", "blake3"), "--role": ("read", "store", "admin"), "--sort": ("name", "size", "date"),
    "SHELL": ("bash", "zsh", "fish"), "VERB": tuple(usage.verbs()),
}
"""Options and placeholders that have a fixed list of values."""
CERTIFICATE_ROLES = ("read", "store", "admin", "mirror")
KEY_ROLES = ("read", "backup", "restic", "store", "admin")
NAME_KINDS = {"--name": "NAME", "--cluster": "CLUSTER", "--bucket": "BUCKET", "OLD": "REF", "NEW": "REF"} | {
    word: word for word in ("REF", "NODE", "DISK", "BUCKET", "ACCESS_KEY", "REMOVED", "CLIENT")
}
"""Options and placeholders whose values come from the node or client.ini, mapped to the kind passed to `NameLookup`."""
LOCAL_PATHS = {
    "--output", "--key-file", "--passphrase-file", "--exclude-from", "--tls-dir", "--node", "PATH", "FILE", "TARGET",
    "BACKUP", "DIR", "OLD", "NEW",
}

NameLookup = Callable[[str, str], Iterable[str]]
"""Returns the names of a given kind that have a given prefix."""

_SPECIAL = {"": r"""[\s\\'"`$&|;<>()\[\]{}*?~#!]""", '"': r'[\\"`$]'}
"""The characters that need a backslash, keyed by the open quote."""


def main(mode: str, *words: str) -> int:
    """Print the completion candidates."""
    if mode == "bash":
        line, replaced = words
        typed = parse_bash_line(line)
        result = _find(typed.before, typed.current)
        result = result._replace(words=[bash_completion(line, replaced, word) for word in result.words])
    else:
        result = _find(list(words[:-1]), words[-1])
    lines = ["files" if result.are_files else "names", *result.words]
    sys.stdout.buffer.write("".join(f"{line}\n" for line in lines).encode("utf-8", "replace"))
    return 0


def _find(before: list[str], current: str) -> Candidates:
    if before and before[-1] in ("<", ">"):
        return Candidates([], are_files=True)

    def lookup(kind: str, prefix: str) -> list[str]:
        try:
            if kind == "CLUSTER":
                return [name for name in read_settings().clusters if name.startswith(prefix)]
            with _client(before, kind) as client:
                return names(client, kind, prefix)
        except errors.P2pfsError:
            return []

    return find(before, current, lookup)


def _client(before: list[str], kind: str) -> NamesApi:
    """Return a client for the node on the command line. Most kinds need only `NamesApi`, which loads twice as fast."""

    def value(option: str) -> str | None:
        for number, word in enumerate(before):
            if word == option and before[number + 1:]:
                return os.path.expanduser(before[number + 1])
            if word.startswith(f"{option}="):
                return os.path.expanduser(word.partition("=")[2])
        return None

    asked = Client if kind in ADMIN_KINDS else NamesApi
    return asked(value("--node"), tls_dir=value("--tls-dir"), cluster=value("--cluster"), timeout_s=REQUEST_TIMEOUT_S)


class Candidates(NamedTuple):
    """The possible completions. No space is appended to one that ends in / or =."""

    words: list[str]
    are_files: bool = False
    """Whether local file names are candidates too. The shell supplies them."""


def find(before: list[str], current: str, lookup: NameLookup) -> Candidates:
    """Return the completions of the current word, given the words before it."""
    positional, option = _split_positional(before)
    roles = {"s3": KEY_ROLES, "grant": CERTIFICATE_ROLES}.get("".join(positional[:1]))
    if roles and (option == "--role" or current.startswith("--role=")):
        return _with_prefix(current, [f"{'' if option else '--role='}{it}" for it in roles])
    if option:
        return _value_candidates(option, current, lookup)
    name, equals, value = current.partition("=")
    is_literal = "--" in before
    if equals and name.startswith("--") and not is_literal:
        result = _value_candidates(name, value, lookup)
        return result._replace(words=[f"{name}={word}" for word in result.words])
    if not positional and not current.startswith("-"):
        return _with_prefix(current, usage.verbs())
    lines = [line for line in _usage_words() if _matches(line, positional)]
    if current.startswith("-") and not is_literal:
        return _with_prefix(current, _options(positional[:1]))
    slots = {line[min(len(positional), len(line) - 1)].strip("[].") for line in lines}
    if positional[:1] == ["restore"] or "--removed" in before:
        slots = {"REMOVED"}  # names that no other command accepts
    if positional[:1] == ["disk"]:
        slots = {{"OLD": "DISK", "NEW": "DIR"}.get(it, it) for it in slots}  # not REFs, as for `diff`
    result = Candidates([])
    for slot in sorted(slots):
        more = _value_candidates(slot, current, lookup) if slot.isupper() else _with_prefix(current, [slot])
        result = Candidates(result.words + more.words, result.are_files or more.are_files)
    if not is_literal and any(word.startswith("-") for word in result.words):
        # These would be parsed as options, so offer them only after `--`.
        result = result._replace(words=[*(word for word in result.words if not word.startswith("-")), "--"])
    return result


def _split_positional(before: list[str]) -> tuple[list[str], str]:
    """Return the positional words, and the option whose value comes next, if any."""
    with_value = {
        name
        for text in usage.all_options()
        for name in usage.option_names(text)
        if _takes_value(text)
    }
    positional: list[str] = []
    words = iter(before)
    for word in words:
        if word == "--":
            return [*positional, *words], ""
        if word in with_value:
            if next(words, None) is None:
                return positional, "--output" if word == "-o" else word
        elif not word.startswith("-") or word == "-":
            positional.append(word)
    return positional, ""


def _usage_words() -> list[list[str]]:
    """Return each usage line's words without options, such as `s3 key rm ACCESS_KEY` or `store PATH...`."""
    option = re.compile(r"\[-[^]]*\](\.\.\.)?|--\S+|\[options\]")
    return [
        option.sub("", form).split()
        for line in usage.usages()
        if line.strip() not in usage.BARE_USAGES
        for form in _alternatives(line)
    ]


def _alternatives(line: str) -> list[str]:
    """Expand a choice of placeholders, such as `(REF DIR | DIR)`."""
    choice = re.search(r"\(([A-Z |]+)\)", line)
    return [line.replace(choice[0], it) for it in choice[1].split("|")] if choice else [line]


def _matches(line: list[str], positional: list[str]) -> bool:
    if len(positional) >= len(line) and not line[-1].endswith("..."):
        return False
    return all(slot.strip("[].").isupper() or slot == word for slot, word in zip(line, positional, strict=False))


def _options(verb: list[str]) -> list[str]:
    lines = [line for line in usage.usages() if usage.usage_verb(line) in verb]
    texts = [*usage.usage_options(lines), *usage.global_options()]
    return [usage.option_names(text)[-1] + ("=" if _takes_value(text) else "") for text in texts]


def _takes_value(option: str) -> bool:
    return "=" in option.strip().partition("  ")[0]


def _value_candidates(slot: str, current: str, lookup: NameLookup) -> Candidates:
    """Return the candidates for an option's value or an uppercase placeholder."""
    if slot in FIXED_VALUES:
        return _with_prefix(current, FIXED_VALUES[slot])
    if slot in NAME_KINDS:
        return Candidates(list(lookup(NAME_KINDS[slot], current)), are_files=slot in LOCAL_PATHS)
    return Candidates([], are_files=slot in LOCAL_PATHS)


def _with_prefix(current: str, words: Iterable[str]) -> Candidates:
    return Candidates([word for word in words if word.startswith(current)])


class PartialLine(NamedTuple):
    """A parsed command line, up to the cursor."""

    before: list[str]
    """The unquoted words after the program name. > and < are separate words."""
    current: str
    """The word that is being typed."""
    quote: str
    """The quote that is open at the cursor, or an empty string."""


def parse_bash_line(line: str) -> PartialLine:
    """Split a line into words as bash would, but without expansions."""
    words, word, quote = [], "", ""
    is_word = False
    chars = iter(line)
    for char in chars:
        if char == "\\" and quote != "'":
            following = next(chars, "")
            word += following if not quote or following in '\\"`$' else char + following
        elif quote:
            quote, word = ("", word) if char == quote else (quote, word + char)
        elif char in "'\"":
            quote = char
        elif char in " \t\n<>":
            words += [word] * is_word + [char] * (char in "<>")
            word, is_word = "", False
            continue
        else:
            word += char
        is_word = True
    return PartialLine(words[1:], word, quote)


def bash_completion(line: str, replaced: str, word: str) -> str:
    """Return the raw text that must replace `replaced`, the end of the line, to complete it to `word`."""
    prefix = parse_bash_line(line.removesuffix(replaced))
    rest = word.removeprefix(prefix.current)
    if prefix.quote == "'":
        raw = rest.replace("'", r"'\''")
    else:
        raw = re.sub(_SPECIAL[prefix.quote], lambda match: "\\" + match[0], rest)
    # bash closes the quote itself, unless it mistakes the last character for the closing quote.
    return raw + prefix.quote if prefix.quote and raw.endswith(prefix.quote) else raw


# --- names from the node: they come quickly or not at all, and nothing is printed or asked --------------

REQUEST_TIMEOUT_S = 0.5
"""Timeout for the node's response."""
MAX_CANDIDATES = 1001
"""Maximum number of candidates; nobody reads more."""
S3_SCHEME = "s3://"
ADMIN_KINDS = ("NODE", "DISK", "ACCESS_KEY", "CLIENT")
"""Kinds that need the full `Client`."""


def names(client: NamesApi, kind: str, prefix: str) -> list[str]:
    """Return the names that start with `prefix`. `kind` is an uppercase placeholder of the usage text."""
    lookups: dict[str, Callable[[], Iterable[str]]] = {
        "REF": lambda: _refs(client, prefix),
        "NAME": lambda: client.complete(prefix),
        "REMOVED": lambda: (row.name for row in client.removed(pattern=f"{glob.escape(prefix)}*")),
        "BUCKET": lambda: (bucket.name for bucket in client.buckets()),
        "NODE": lambda: (peer.name for peer in cast("Client", client).peers()),
        "DISK": lambda: _disks(cast("Client", client)),
        "ACCESS_KEY": lambda: (key.access_key for key in cast("Client", client).access_keys()),
        "CLIENT": lambda: (grant.name for grant in cast("Client", client).grants() if grant.state == "valid"),
    }
    return _collect(lookups[kind], prefix)


def _disks(client: Client) -> Iterator[str]:
    """Yield the paths and ids of the connected node's disks."""
    for disk in client.disks(cluster=False):
        if disk.id not in ("", "data_dir"):
            yield from (disk.path, disk.id)


def _collect(lookup: Callable[[], Iterable[str]], prefix: str) -> list[str]:
    """Return the distinct matching names that arrived before any error or timeout."""
    matches: dict[str, None] = {}
    with contextlib.suppress(errors.P2pfsError, OSError):
        for name in itertools.islice(  # shells print candidates unescaped
            (name for name in lookup() if name and name.startswith(prefix) and is_text(name)), MAX_CANDIDATES
        ):
            matches[name] = None
    return list(matches)


def _refs(client: NamesApi, prefix: str) -> Iterator[str]:
    """Yield pins, paths inside them, and objects. A sole match that is a directory is also offered with a slash."""
    if prefix.startswith(S3_SCHEME):
        yield from _objects(client, prefix)
        return
    matches = _collect(lambda: client.complete(prefix), prefix)
    folder, slash, _ = prefix.rpartition("/")
    if slash:
        matches += _collect(
            lambda: (f"{folder}/{entry.name}{'/' * (entry.type == 'directory')}" for entry in client.ls(folder)), prefix
        )
    if len(matches) == 1:
        name = matches.pop().rstrip("/")
        matches += [name, f"{name}/"] if client.stat(name).type == "directory" else [name]
    yield from matches
    if prefix and S3_SCHEME.startswith(prefix):
        yield S3_SCHEME


def _objects(client: NamesApi, prefix: str) -> Iterator[str]:
    """Yield bucket names, or object keys up to their next slash."""
    bucket, slash, _ = prefix.removeprefix(S3_SCHEME).partition("/")
    if not slash:
        yield from (f"{S3_SCHEME}{bucket.name}/" for bucket in client.buckets())
        return
    for entry in client.ls(prefix):
        key = f"{S3_SCHEME}{bucket}/{entry.name}"
        end = key.find("/", len(prefix))
        yield key if end < 0 else key[: end + 1]
