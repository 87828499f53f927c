"""The `p2pfs-cli` command-line client. `main` is its only entry point."""

import sys
from collections.abc import Sequence

lazy from p2pfs.cli import complete, run_command


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code, as listed by `p2pfs-cli --help`."""
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["__complete"]:  # runs on every Tab, so skip the imports that commands need
        return complete.main(*words[1:])
    return run_command.main(words)


__all__ = ["main"]
