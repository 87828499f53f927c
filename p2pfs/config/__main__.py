"""`python -m p2pfs.config` prints docs/CONFIGURATION.md."""

from p2pfs.config.render_ini_and_docs import to_markdown

print(to_markdown(), end="")
