"""The former name of `p2pfs.gateway`; see `process`."""
