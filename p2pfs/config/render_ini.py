"""Renders the option table as the INI file of `--print-config` and of a new node."""

import textwrap
from collections.abc import Container

from p2pfs.config.options import ALL_OPTIONS, SECTIONS, Config, HostDefault, Option

WIDTH = 110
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
