"""What an installation puts below `share`, man pages and completion: `make reference` writes it to conf/share."""

from __future__ import annotations

from pathlib import Path

from devtools import man_pages
from p2pfs.cli.completion import scripts

FOLDER = Path(__file__).parents[1] / "conf/share"
COMPLETION = {
    "bash-completion/completions/p2pfs-cli": "bash", "bash-completion/completions/p2pfs-node": "bash",
    "zsh/site-functions/_p2pfs": "zsh",
    "fish/vendor_completions.d/p2pfs-cli.fish": "fish", "fish/vendor_completions.d/p2pfs-node.fish": "fish",
}
"""Where the shells look for it; some read a file for each command."""


def is_current(name: str) -> bool:
    """Is this man page as it would be written now? Its date does not count."""
    path = FOLDER / "man" / name
    return path.exists() and path.read_text().partition("\n")[2] == man_pages.body(name)


def main() -> None:
    """Write what has changed."""
    files = {
        f"man/{name}": man_pages.head(name) + man_pages.body(name) for name in man_pages.PAGES if not is_current(name)
    }
    files |= {name: scripts.script(shell) for name, shell in COMPLETION.items()}
    for name, text in files.items():
        (FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (FOLDER / name).write_text(text)


if __name__ == "__main__":
    main()
