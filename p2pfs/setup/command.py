"""Handles the parts of `p2pfs-node` that need no node: `setup`, `install` and the help of subcommands."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable

from p2pfs import errors
from p2pfs.base import terminal

VERBS = ("init", "join", "s3", "restore", "accept")
_FLAG = re.compile("--?[a-z-]+")


def main(argv: list[str], usage: str, run: Callable[[list[str]], int]) -> int:
    """Run the command and return its exit code. `usage` is the full help text, and `run` handles everything else."""
    verb = next(iter(argv), "")
    if verb in VERBS and {"-h", "--help"} & set(argv[1:argv.index("--") if "--" in argv else None]):
        return _write_stdout(page(usage, verb))
    if verb not in ("install", "setup"):
        return run(argv)
    from p2pfs.setup.install import install
    from p2pfs.setup.one_machine import setup

    try:
        for line in (install if verb == "install" else setup)(argv[1:]):
            _write_stdout(f"{line}\n")
    except errors.P2pfsError as error:
        sys.stderr.write(f"p2pfs-node: error: {terminal.message(str(error))}\n")
        return error.exit_code
    except KeyboardInterrupt:
        return errors.Interrupted.exit_code
    return 0


def _write_stdout(text: str) -> int:
    """Print the text and return 0, ignoring a closed pipe (`| head`)."""
    try:
        sys.stdout.write(text)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 0


def page(usage: str, verb: str) -> str:
    """Extract one subcommand's help from the usage text: its synopsis, description, options and examples."""
    lines = re.findall(rf"^  (?:sudo )?p2pfs-node {verb} .*(?:\n      \S.*)?", usage, re.MULTILINE)
    forms = 2 if verb == "restore" else 1
    synopsis, examples = "\n".join(lines[:forms]), lines[forms:]
    description = re.search(rf"^  {verb} .*\n(?:    .*\n)*", usage, re.MULTILINE)
    options = re.findall(r"^  -.*\n(?:     .*\n)*", usage, re.MULTILINE)
    flags = set(_FLAG.findall(synopsis))
    verb_options = [text for text in options if flags & set(_FLAG.findall(text.split("  ")[1]))]
    parts = [
        "Usage:\n" + synopsis,
        description[0].rstrip() if description else "",
        "Options:\n" + "".join(verb_options).rstrip(),
    ]
    return "\n\n".join([*parts, *(["Examples:\n" + "\n".join(examples)] if examples else [])]) + "\n"
