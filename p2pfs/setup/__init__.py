"""Sets up new nodes: `p2pfs-node init` for the first node of a cluster, and `p2pfs-node join` for the others."""
