"""Implements `manual`, which shows the pages that are installed with the program."""

from __future__ import annotations

import pydoc
from pathlib import Path

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.cli.invocation import Invocation

INDEX = "readme"


def manual(call: Invocation) -> int:
    """Show a page, in a pager on a terminal. It may be named as a link names it: `../S3.md#connect-a-client`."""
    root = find_root()
    pages = {it.stem.lower(): it for pattern in ("*.md", "docs/*/*.md", "docs/*.md") for it in root.glob(pattern)}
    name = Path((call.options["PAGE"] or INDEX).partition("#")[0]).stem.lower()
    if name not in pages:
        raise errors.NotFound(f"the manual has no page {name[:40]!r}{ini.did_you_mean(name, sorted(pages))}")
    text = pages[name].read_text("utf-8")
    if name == INDEX:
        text += f"\n`p2pfs-cli manual PAGE` shows a page. The folders docs/ and conf/ are in {root}.\n"
    if call.output.is_json:
        call.output.result({"page": name, "path": str(pages[name]), "text": text}, text)
    else:
        pydoc.pager(text)
    return 0


def find_root() -> Path:
    """Return the checkout, or the installed folder with the same `docs` and `conf`. Raises NotFound."""
    parents = Path(__file__).resolve().parents
    for root in (parents[2], *(it / "share/doc/p2pfs" for it in parents)):
        if (root / "docs/recover.py").is_file():
            return root
    raise errors.NotFound("the manual is missing from share/doc/p2pfs, which minimal systems leave out")
