"""Writes the man pages and shell completions that are installed below `share` to conf/share (`make reference`)."""

from pathlib import Path

from devtools import man_pages
from p2pfs.cli.commands import completion

FOLDER = Path(__file__).parents[1] / "conf/share"
COMPLETION = {
    "bash-completion/completions/p2pfs-cli": "bash", "bash-completion/completions/p2pfs-node": "bash",
    "zsh/site-functions/_p2pfs": "zsh",
    "fish/vendor_completions.d/p2pfs-cli.fish": "fish", "fish/vendor_completions.d/p2pfs-node.fish": "fish",
}
"""The shell for each completion file. Some shells read one file per command."""


def is_current(name: str) -> bool:
    """Return whether a man page is up to date, ignoring its date."""
    path = FOLDER / "man" / name
    return path.exists() and path.read_text().partition("\n")[2] == man_pages.body(name)


def main() -> None:
    """Write the completions and the man pages that have changed."""
    files = {
        f"man/{name}": man_pages.head(name) + man_pages.body(name) for name in man_pages.PAGES if not is_current(name)
    }
    files |= {name: completion.script(shell) for name, shell in COMPLETION.items()}
    for name, text in files.items():
        (FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (FOLDER / name).write_text(text)


if __name__ == "__main__":
    main()
