"""Generates the man pages from the programs' own usage and option tables. `devtools.write_share` writes them out."""

import datetime
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from p2pfs import daemon
from p2pfs.cli import help_pages, usage
from p2pfs.config import ALL_OPTIONS
from p2pfs.config.options import SECTIONS
from p2pfs.version import VERSION

PRECEDENCE = (
    "What is on the command line outranks the environment (P2PFS_NODE or P2PFS_CLUSTER, and P2PFS_TLS_DIR), which "
    "outranks this file. A comment stands on a line of its own, after # or ;."
)
PARAGRAPHS = {"Each": "CONFIGURATION", "Exit": "EXIT STATUS"}
"""Headings for the untitled paragraphs of the usage text, by their first word."""


def cli() -> Iterator[str]:
    """p2pfs-cli(1)."""
    yield from verbatim("Synopsis", ["p2pfs-cli [OPTIONS] VERB ...", "p2pfs-cli help VERB"])
    yield ".SH VERBS"
    for verb in usage.verbs():
        lines = [line.removeprefix("[options] ").strip() for line in usage.verb_usages(verb)]
        yield from verbatim(verb, [re.sub(r"\n +", "\n    ", f"p2pfs-cli {line}") for line in lines], ".SS")
        for name, description in help_pages.descriptions(verb):
            yield from text(description if name == verb else f"{name}: {description}")
        yield from verbatim("", help_pages.EXAMPLES[verb].splitlines())
    for scope in ("all", "some"):
        yield from terms(f"Options of {scope} verbs", usage.entries(f"Options of {scope} verbs"))
    yield from verbatim("Names of what is stored", usage.section("REF, ").splitlines())
    yield from verbatim("Exit status", usage.section("Exit codes").splitlines())


def node() -> Iterator[str]:
    """p2pfs-node(1), built from the lists, commands and paragraphs of its usage text."""
    for block in daemon.USAGE.strip().split("\n\n")[1:]:
        title, _, rest = block.partition(":\n")
        if title in ("Options", "Signals"):
            yield from terms(title, usage.split_entries(rest))
        elif rest and not title.startswith(" "):
            yield from verbatim({"Usage": "Synopsis"}.get(title, title), rest.splitlines())
        elif block.startswith("  "):
            yield from terms("Verbs", usage.split_entries(block))
        else:
            yield f".SH {PARAGRAPHS[block.split()[0]]}"
            yield from text(block)


def node_ini() -> Iterator[str]:
    """node.ini(5)."""
    yield ".SH DESCRIPTION"
    yield from text(
        "p2pfs-node -c FILE reads it; p2pfs-node --print-config prints one with every option. Each is taken from "
        "the first of these that sets it: -o SECTION.KEY=VALUE, the environment, this file, the default."
    )
    for section, cls in SECTIONS.items():
        yield f".SH [{section}]"
        yield from text(cls.__doc__ or "")
        for row in ALL_OPTIONS.values():
            if row.section == section:
                default = row.default if isinstance(row.default, str) else row.default.shown
                yield from term(row.key, row.help)
                yield ".RS"
                yield from text(f"{row.kind.name.capitalize()}: {row.kind.allowed}. Default: {default or 'empty'}. "
                                f"Environment: {row.variable}.{' Changes on SIGHUP.' * row.reloadable}")
                yield ".RE"


def client_ini() -> Iterator[str]:
    """client.ini(5)."""
    yield from verbatim("Files", ["$XDG_CONFIG_HOME/p2pfs/client.ini", "~/.config/p2pfs/client.ini"])
    yield ".SH DESCRIPTION"
    yield from text(PRECEDENCE)
    yield from verbatim("Example", usage.section("~/.config/p2pfs/client.ini").splitlines())


PAGES: dict[str, tuple[str, Callable[[], Iterable[str]], str]] = {
    "man1/p2pfs-cli.1": ("store files in a p2pfs cluster by their content", cli, "p2pfs-node(1), client.ini(5)"),
    "man1/p2pfs-node.1": ("run one node of a p2pfs cluster", node, "p2pfs-cli(1), node.ini(5), systemctl(1)"),
    "man5/node.ini.5": ("configuration of a p2pfs node", node_ini, "p2pfs-node(1)"),
    "man5/client.ini.5": ("settings of p2pfs-cli, and of programs that use p2pfs", client_ini, "p2pfs-cli(1)"),
}
"""For each file: its one-line description, the function that generates it, and its SEE ALSO."""


# --- man(7) ------------------------------------------------------------------------------------------

def text(words: str) -> Iterator[str]:
    """A paragraph."""
    yield ".PP"
    yield from map(plain, textwrap.wrap(" ".join(words.split()), 60, break_on_hyphens=False))


def term(name: str, words: str) -> Iterator[str]:
    """A term and its definition."""
    yield ".TP"
    yield f"\\fB{plain(name)}\\fR"
    yield from list(text(words))[1:]


def terms(title: str, entries: Iterable[str]) -> Iterator[str]:
    """A section of definitions, taken from entries of a usage text."""
    yield f".SH {title.upper()}"
    for entry in entries:
        name, _, words = entry.strip().partition("  ")
        yield from term(name, words)


def verbatim(title: str, lines: Iterable[str], heading: str = ".SH") -> Iterator[str]:
    """Preformatted lines, below a heading if one is given."""
    yield f"{heading} {title.upper() if heading == '.SH' else title}" if title else ".PP"
    yield from (".nf", *map(plain, textwrap.dedent("\n".join(lines)).splitlines()), ".fi")


def plain(line: str) -> str:
    """Escape the characters that are special to troff."""
    for char, escaped in {"\\": "\\e", "-": "\\-", "'": "\\(aq", "`": "\\(ga", "^": "\\(ha", "~": "\\(ti"}.items():
        line = line.replace(char, escaped)
    return f"\\&{line}" if line.startswith(".") else line


# --- whole pages -------------------------------------------------------------------------------------

def body(name: str) -> str:
    """Return a page without its .TH line."""
    about, parts, see_also = PAGES[name]
    lines = [".SH NAME", f"{plain(Path(name).stem)} \\- {plain(about)}", *parts(), ".SH SEE ALSO", plain(see_also)]
    return re.sub(r"(\.S[HS] .*\n)\.PP\n", r"\1", "\n".join(lines)) + "\n"


def head(name: str) -> str:
    """Return a page's .TH line, with today's date."""
    today = datetime.datetime.now(datetime.UTC).date()
    return f'.TH {Path(name).stem.upper()} {name[-1]} {today} "p2pfs {VERSION}"\n'
