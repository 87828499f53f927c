"""Reads the pages in docs/."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])


def read_page(name: str) -> str:
    """Returns the page with this file name, in whichever folder it is."""
    (page,) = (it for it in PAGES if it.name == name)
    return page.read_text()


def section(document: str, title: str) -> str:
    """Returns the text under the `##` heading that starts with `title`."""
    _, heading, text = read_page(document).partition(f"\n## {title}")
    assert heading, f"{document} has no section {title}"
    return text.partition("\n## ")[0]


def cells(table: str) -> list[list[str]]:
    """Returns the rows of all tables in a text, without their headers."""
    rows = [re.split(r"(?<!\\)\|", line)[1:-1] for line in table.splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in row] for row in rows]
    heads = {number - 1 for number, row in enumerate(rows) if set("".join(row)) == {"-"}}
    return [row for number, row in enumerate(rows) if number not in heads and number - 1 not in heads]
