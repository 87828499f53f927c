"""The files that an installation shares."""

SHARED = (
    "bash-completion/completions/p2pfs-cli", "bash-completion/completions/p2pfs-node",
    "fish/vendor_completions.d/p2pfs-cli.fish", "fish/vendor_completions.d/p2pfs-node.fish",
    "man/man1/p2pfs-cli.1", "man/man1/p2pfs-node.1", "man/man5/client.ini.5", "man/man5/node.ini.5",
    "zsh/site-functions/_p2pfs",
)
