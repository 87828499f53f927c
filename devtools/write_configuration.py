"""Prints docs/CONFIGURATION.md from the table of options."""

import re
import textwrap
from collections.abc import Iterator

from p2pfs import units
from p2pfs.config import value_types
from p2pfs.config.options import ALL_OPTIONS, SECTIONS, HostDefault, Option

PAGE_WIDTH = 120
COMMON_PHRASES = (
    value_types.PATH_ALLOWED, f"; {units.SIZE_ALLOWED}", f"; {units.DURATION_ALLOWED}", "a whole number from ",
    "a number from ", " or [IPv6]:PORT", "; port 0 lets the system choose", "0 and more",
)
"""Text that the page states once at the top instead of for each option."""


def to_markdown() -> str:
    """Render docs/CONFIGURATION.md."""
    return "\n".join(textwrap.fill(part, PAGE_WIDTH, break_on_hyphens=False) + "\n" for part in _markdown())


def _markdown() -> Iterator[str]:
    yield "# Configuration"
    yield "<!-- Written by `make reference` from p2pfs/config/options.py; a test keeps it equal. -->"
    yield (
        "A node takes each option from the first of these that sets it: `-o section.key=value` on its command line, "
        "the environment variable `P2PFS_SECTION_KEY`, the file given with `-c`, the default. "
        "`p2pfs-node -c FILE --print-config` prints the effective configuration, `--check-config` only checks it. "
        "Headings show the defaults. Options marked with ↻ change on SIGHUP; the others need a restart."
    )
    yield (
        f"A size is {units.SIZE_ALLOWED}. A duration is {units.DURATION_ALLOWED}. "
        f"In a path {value_types.PATH_ALLOWED.partition('; ')[2]}. "
        "HOST may be an IPv6 address in brackets. With port 0 in `listen` the system chooses one. "
        "Options with an empty default are optional."
    )
    yield (
        "The entries of a list are separated by commas or lines. Spaces, semicolons, quotes and the brackets of JSON "
        "are understood too, and except in `webhooks`, `/mnt/disk{1...4}`, `{01..12}`, `{a...d}` and `{a,b}` are "
        "expanded. A space or semicolon ends a path only before `/`, `~/`, `./` or a quote, and a name that exists is "
        "taken as written. Patterns such as `/mnt/*` are refused, because they also match empty mount points. "
        "`--check-config` names the `disks` that are absent, but exits with 0, since a node starts without them."
    )
    for section, cls in SECTIONS.items():
        yield f"## [{section}]"
        yield cls.__doc__ or ""
        for option in ALL_OPTIONS.values():
            if option.section == section:
                default = "" if isinstance(option.default, HostDefault) else f"={option.default}"
                yield f"### `{option.name}{default}`{' ↻' if option.reloadable else ''}"
                yield " ".join([option.help, *_values(option)])


def _values(option: Option) -> Iterator[str]:
    if isinstance(option.default, HostDefault):
        shown = option.default.shown
        yield f"Default: {shown[1:-1] if shown[0] == '(' else f'`{shown}`'}."
    if allowed := _allowed(option):
        yield f"Allowed: {allowed}."


def _allowed(option: Option) -> str:
    """Return an option's allowed values without the text in COMMON_PHRASES."""
    allowed = option.kind.allowed
    for text in COMMON_PHRASES:
        allowed = allowed.replace(text, "")
    return allowed if option.default else re.sub("[;,]? ?or empty$", "", allowed)


if __name__ == "__main__":
    print(to_markdown(), end="")
