"""Several disks in one node: their identities and states, and a block store over all of them."""
