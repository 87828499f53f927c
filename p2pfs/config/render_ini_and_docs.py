"""Renders the option table as the INI of `--print-config` and as docs/CONFIGURATION.md."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Container, Iterator

from p2pfs import units
from p2pfs.config import value_types
from p2pfs.config.options import ALL_OPTIONS, SECTIONS, Config, HostDefault, Option

WIDTH = 110
PAGE_WIDTH = 120
COMMON_PHRASES = (
    value_types.PATH_ALLOWED, f"; {units.SIZE_ALLOWED}", f"; {units.DURATION_ALLOWED}", "a whole number from ",
    "a number from ", " or [IPv6]:PORT", "; port 0 lets the system choose", "0 and more",
)
"""Text that the page states once at the top instead of for each option."""
HEADER = """\
# p2pfs node configuration: every option with its meaning and its value.
#
#   p2pfs-node -c FILE                      start a node with it
#   p2pfs-node -c FILE --check-config       validate it
#   p2pfs-node -c FILE -o section.key=VALUE start with another value; environment: P2PFS_SECTION_KEY=VALUE
#
# Durations: 500ms, 10s, 10m, 24h, 30d. Sizes: 4096, 64KiB, 2GiB, 1GB. A list may continue on indented lines.
# Comments must be on their own lines. In a path ~ is the home directory; variables are not expanded.
# Options that change on SIGHUP need no restart: edit, then `systemctl reload p2pfs-node` or kill -HUP.
"""


def to_ini(config: Config | None = None, omit: Container[str] = ()) -> str:
    """Render `config` as a valid INI file, or without it the defaults, identically on every machine.

    Machine-dependent defaults and secrets are commented out. Loading the output gives the same configuration, apart
    from secrets and the options named in `omit`, which are left unset.
    """
    parts = [HEADER]
    for section, cls in SECTIONS.items():
        parts.append(f"\n[{section}]\n# {cls.__doc__}\n")
        parts += [
            _option(option, f"# {option.key} =" if option.name in omit else _line(option, config))
            for option in ALL_OPTIONS.values() if option.section == section
        ]
    return "".join(parts)


def _option(option: Option, line: str) -> str:
    comment = textwrap.wrap(option.help, WIDTH, initial_indent="# ", subsequent_indent="# ")
    default = f"# Default: {_default(option)}{'; changes on SIGHUP' if option.reloadable else ''}"
    return "\n" + "\n".join([*comment, default, line]) + "\n"


def _line(option: Option, config: Config | None) -> str:
    if config is None and isinstance(option.default, HostDefault):
        return f"# {option.key} ="
    text = _default_text(option) if config is None else option.kind.show(config.value(option))
    is_shown = not (option.is_secret and text)
    return f"{option.key} = {text}".rstrip() if is_shown else f"# {option.key} = {text}"


def _default_text(option: Option) -> str:
    return option.default if isinstance(option.default, str) else ""


def _default(option: Option) -> str:
    return option.default.shown if isinstance(option.default, HostDefault) else option.default or "empty"


def _allowed(option: Option) -> str:
    """Return an option's allowed values without the text in COMMON_PHRASES."""
    allowed = option.kind.allowed
    for text in COMMON_PHRASES:
        allowed = allowed.replace(text, "")
    return allowed if option.default else re.sub("[;,]? ?or empty$", "", allowed)


def _values(option: Option) -> Iterator[str]:
    if isinstance(option.default, HostDefault):
        shown = option.default.shown
        yield f"Default: {shown[1:-1] if shown[0] == '(' else f'`{shown}`'}."
    if allowed := _allowed(option):
        yield f"Allowed: {allowed}."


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
