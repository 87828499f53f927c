"""The `p2pfs-cli` command-line client. `main` is its only entry point."""

from __future__ import annotations

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code, as listed by `p2pfs-cli --help`."""
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["__complete"]:  # runs on every Tab, so skip the imports that commands need
        from p2pfs.cli import complete

        return complete.main(*words[1:])
    from p2pfs.cli import run_command

    return run_command.main(words)


__all__ = ["main"]
