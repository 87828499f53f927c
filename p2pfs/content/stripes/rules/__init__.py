"""Where the blocks of a stripe belong, and what it then survives. Pure."""
