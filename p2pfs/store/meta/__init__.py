"""Metadata on disk: the catalog, the ledger, the Raft log and the member list."""
