"""CIDs, DAGs, UnixFS and CAR, compatible with IPFS."""
