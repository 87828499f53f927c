"""`p2pfs-cli`: the command line. `main` is all that others call."""

from __future__ import annotations

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; its exit code, as `p2pfs-cli --help` lists them."""
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["__complete"]:  # at each Tab of a shell: without all that a command needs
        from p2pfs.cli.completion import complete

        return complete.main(*words[1:])
    from p2pfs.cli import runner

    return runner.main(words)


__all__ = ["main"]
