"""Extracts the commands from the user manual, and tracks which of them have been run."""

from __future__ import annotations

import re

from devtools.harness.cluster import ROOT

PAGES = ("OPERATIONS", "USING", "MONITORING", "SECURITY", "ENCRYPTION", "S3", "API", "GATEWAY", "DASHBOARD", "STORE",
         "CONFIGURATION", "MIGRATION")
FENCE = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"(\w+=\S+ )?(p2pfs-cli|p2pfs-node|systemctl|journalctl|usermod|apt|aws|rclone|curl|promtool|grep"
                     r"|tar|df|python) ")
"""Matches inline code that is a command."""


class Pages:
    """All code in the manual. Snippets are looked up by prefix, so the tests run what the pages currently say."""

    def __init__(self) -> None:
        self._code: set[str] = set()
        self._commands: set[str] = set()
        self._taken: list[str] = []
        for name in PAGES:
            text = (ROOT / "docs" / f"{name}.md").read_text()
            spans = {span.replace("\n", " ").replace("\\|", "|") for span in FENCE.sub("", text).split("`")[1::2]}
            self._code |= spans | {code for _, code in FENCE.findall(text)}
            self._commands |= {code for language, code in FENCE.findall(text) if language == "sh"}
            self._commands |= set(filter(COMMAND.match, spans))

    def __call__(self, begin: str, /, **blanks: str) -> str:
        """Return the snippet that equals or starts with `begin`, with placeholders filled in. Raises LookupError."""
        found = [begin] if begin in self._code else [code for code in self._code if code.startswith(begin)]
        if len(found) != 1:
            raise LookupError(f"{len(found)} pieces of code begin with {begin!r}: {found}")
        self._taken.append(code := found[0])
        for word, value in blanks.items():
            code = value.join(re.split(rf"(?<!\w){re.escape(word)}(?!\w)", code))
        return code

    def left(self) -> list[str]:
        """Return the commands that were never looked up, on their own or as part of a snippet."""
        return sorted(command for command in self._commands if not any(command in code for code in self._taken))
