"""Keeps the abbreviations of flags working that later flags have made ambiguous (tests/released/surface.py)."""

from __future__ import annotations

from collections.abc import Mapping

CLI = {
    "--ca": "--cancel", "--d": "--dry-run", "--ex": "--expires", "--k": "--key-file", "--ke": "--key-file",
    "--m": "--metadata-only", "--no": "--node", "--no-": "--no-preserve", "--on": "--once", "--pr": "--preserve",
    "--pre": "--preserve", "--rev": "--revoke", "--u": "--update", "--w": "--wait",
    **dict.fromkeys(("--v", "--ve", "--ver", "--vers", "--versi", "--versio"), "--version"),
}
NODE = {
    "--d": "--data", "--h": "--help", "--n": "--new-secret", "--p": "--print-config", "--pa": "--passphrase-file",
    "--r": "--remove", "--re": "--remove",
}


def expand(words: list[str], flags: Mapping[str, str]) -> list[str]:
    """Return a command line that could not be parsed with these abbreviations written out.

    `--version` must stand alone: `s3 export --ver` would otherwise succeed without making a backup.
    """
    def written_out(word: str) -> str:
        name, sign, value = word.partition("=")
        flag = flags.get(name, name)
        return word if flag == "--version" and len(words) > 1 else flag + sign + value

    end = words.index("--") if "--" in words else len(words)
    return [*map(written_out, words[:end]), *words[end:]]
