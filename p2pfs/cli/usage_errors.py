"""Explains why a command line is invalid and suggests a fix, since docopt only reports that parsing failed."""

import difflib
import itertools
import re

from p2pfs.cli.usage import PROGRAM, USAGE, verb_usages
from p2pfs.formats.crypt import without_key

SYNONYMS = {
    "add": "store", "put": "store", "upload": "store", "push": "store", "backup": "store", "pin": "store",
    "save": "store", "write": "store", "copy": "store or get", "sync": "store or get --update",
    "rsync": "store or get --update", "move": "mv", "rename": "mv",
    "fetch": "get", "download": "get", "pull": "get", "read": "cat", "show": "cat", "open": "cat",
    "list": "ls", "dir": "ls", "pins": "ls", "search": "find", "locate": "find", "tree": "ls",
    "versions": "ls --versions", "history": "ls --versions", "log": "ls --versions", "snapshots": "ls --versions",
    "remove": "rm", "delete": "rm", "del": "rm", "unpin": "rm", "undelete": "restore", "undo": "restore",
    "info": "stat", "space": "df", "usage": "df", "disks": "disk ls", "drives": "disk ls",
    "health": "status", "nodes": "peers", "members": "peers", "hash": "id", "cid": "id",
    "verify": "scrub", "fsck": "scrub", "check": "audit", "repair": "audit", "prune": "gc", "monitor": "top",
    "dashboard": "web", "console": "web", "ui": "web", "man": "help", "version": "--version",
    "init": "p2pfs-node init", "join": "p2pfs-node join", "serve": "p2pfs-node -c FILE", "start": "p2pfs-node -c FILE",
    "daemon": "p2pfs-node -c FILE",
}
"""Other programs' names for our commands. Matching by spelling alone would suggest `restore` for `remove`."""


def explain(argv: list[str], verbs: list[str]) -> str:
    """Return the error message for a command line that docopt rejected."""
    known = re.findall(r"--[a-z][a-z0-9-]*", USAGE)
    for word in argv:
        name = word.partition("=")[0]
        if name.startswith("--") and len(name) > 2 and not any(option.startswith(name) for option in known):
            return (
                f"unknown option {name}{_did_you_mean(difflib.get_close_matches(name, known, 1))}; see {PROGRAM} --help"
            )
    words = [word for word in argv if not word.startswith("-")]
    verb = next((word for word in words if word in verbs or word in SYNONYMS), None)
    if verb in verbs:
        if digest := next((word for word in words if re.fullmatch("[0-9a-fA-F]{64}", word)), None):
            return f"to name a file by its SHA-256, use one argument: {PROGRAM} {verb} sha256:{digest}"
        return f"usage: {synopsis(verb, words[words.index(verb) + 1 :])}\n       see {PROGRAM} {verb} --help"
    if not words:
        return f"a verb is missing: {', '.join(verbs)}; see {PROGRAM} --help"
    return unknown_verb(verb or words[0], verbs)


def unknown_verb(word: str, verbs: list[str]) -> str:
    """Return the error message for an unknown command, with a suggestion if there is one."""
    if suggestion := SYNONYMS.get(word):
        return f"{word!r} is not a verb, did you mean {suggestion}? See {PROGRAM} --help"
    suggestion = _did_you_mean(difflib.get_close_matches(word, verbs, 1))
    return f"{without_key(word)!r} is not a verb{suggestion}; see {PROGRAM} --help"


def synopsis(verb: str, arguments: list[str]) -> str:
    """Return on one line the usage pattern of the subcommand in `arguments`, or else the command's first pattern."""
    patterns = [line.split() for line in verb_usages(verb)]
    return " ".join([PROGRAM, *max(patterns, key=lambda it: _leading_matches(it[it.index(verb) + 1 :], arguments))])


def _leading_matches(pattern: list[str], arguments: list[str]) -> int:
    return sum(itertools.takewhile(bool, map(str.__eq__, pattern, arguments)))


def unknown_short_option(argv: list[str]) -> str:
    """Return an error message for a word like -photos, which docopt reads as options including -h; otherwise ""."""
    for word in argv[:argv.index("--")] if "--" in argv else argv:
        if match := re.match(r"-[hq]*([^-hqo])", word):
            return f"unknown option -{match[1]}; a name that begins with - goes after --; see {PROGRAM} --help"
    return ""


def _did_you_mean(matches: list[str]) -> str:
    return f", did you mean {matches[0]}?" if matches else ""
