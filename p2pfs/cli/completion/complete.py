"""Implements the hidden command that the completion scripts run on every Tab.

It is called as `p2pfs-cli __complete bash LINE REPLACED` or `p2pfs-cli __complete words WORD...`. The first output line
is `files` if the shell should add local files, otherwise `names`. The candidates follow, one per line.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.completion import bash_line, candidates

if TYPE_CHECKING:
    from p2pfs.client.api.list_and_remove import NamesApi


def main(mode: str, *words: str) -> int:
    """Print the completion candidates."""
    if mode == "bash":
        line, replaced = words
        typed = bash_line.parse(line)
        result = _find(typed.before, typed.current)
        result = result._replace(words=[bash_line.completion(line, replaced, word) for word in result.words])
    else:
        result = _find(list(words[:-1]), words[-1])
    lines = ["files" if result.are_files else "names", *result.words]
    sys.stdout.buffer.write("".join(f"{line}\n" for line in lines).encode("utf-8", "replace"))
    return 0


def _find(before: list[str], current: str) -> candidates.Candidates:
    if before and before[-1] in ("<", ">"):
        return candidates.Candidates([], are_files=True)

    def lookup(kind: str, prefix: str) -> list[str]:
        from p2pfs.cli.completion import remote_names
        from p2pfs.client.settings import read_settings

        try:
            if kind == "CLUSTER":
                return [name for name in read_settings().clusters if name.startswith(prefix)]
            with _client(before, kind) as client:
                return remote_names.names(client, kind, prefix)
        except errors.P2pfsError:
            return []

    return candidates.find(before, current, lookup)


def _client(before: list[str], kind: str) -> NamesApi:
    """Return a client for the node on the command line. Most kinds need only `NamesApi`, which loads twice as fast."""
    import os

    from p2pfs.cli.completion.remote_names import ADMIN_KINDS, REQUEST_TIMEOUT_S

    if kind in ADMIN_KINDS:
        from p2pfs.client.client import Client as Asked
    else:
        from p2pfs.client.api.list_and_remove import NamesApi as Asked  # type: ignore[assignment]

    def value(option: str) -> str | None:
        for number, word in enumerate(before):
            if word == option and before[number + 1:]:
                return os.path.expanduser(before[number + 1])
            if word.startswith(f"{option}="):
                return os.path.expanduser(word.partition("=")[2])
        return None

    return Asked(value("--node"), tls_dir=value("--tls-dir"), cluster=value("--cluster"), timeout_s=REQUEST_TIMEOUT_S)
