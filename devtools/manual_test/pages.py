"""Extracts the commands from the user manual, and tracks which of them have been run."""

import re

from devtools.harness.cluster import ROOT

TESTED_ELSEWHERE = ("CONTAINERS", "MIRROR")
"""By the step `image` of `make check`, and by tests/cluster/operations/test_documents.py."""
PAGES = (*(it.stem for it in (ROOT / "docs").glob("*.md") if it.stem not in TESTED_ELSEWHERE),
         "reference/API", "internals/CIPHERS", "internals/CLUSTERS", "reference/GATEWAY", "internals/STORE")
FENCE = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"(\w+=\S+ )?(p2pfs-cli|p2pfs-node|systemctl|journalctl|usermod|apt|aws|rclone|curl|promtool|grep"
                     r"|tar|df|python) ")
"""Matches inline code that is a command."""


class Pages:
    """All code in the manual. Snippets are looked up by prefix, so the tests run what the pages currently say."""

    def __init__(self) -> None:
        self._code: set[str] = set()
        self._commands: set[str] = set()
        self._used: list[str] = []
        for name in PAGES:
            text = (ROOT / "docs" / f"{name}.md").read_text()
            spans = {span.replace("\n", " ").replace("\\|", "|") for span in FENCE.sub("", text).split("`")[1::2]}
            self._code |= spans | {code for _, code in FENCE.findall(text)}
            self._commands |= {code for language, code in FENCE.findall(text) if language == "sh"}
            self._commands |= set(filter(COMMAND.match, spans))

    def __call__(self, prefix: str, /, **placeholders: str) -> str:
        """Return the snippet that equals or starts with `prefix`, with placeholders filled in. Raises LookupError."""
        matches = [prefix] if prefix in self._code else [code for code in self._code if code.startswith(prefix)]
        if len(matches) != 1:
            raise LookupError(f"{len(matches)} pieces of code begin with {prefix!r}: {matches}")
        self._used.append(code := matches[0])
        for word, value in placeholders.items():
            code = value.join(re.split(rf"(?<!\w){re.escape(word)}(?!\w)", code))
        return code

    def unused(self) -> list[str]:
        """Return the commands that were never looked up, on their own or as part of a snippet."""
        return sorted(command for command in self._commands if not any(command in code for code in self._used))
