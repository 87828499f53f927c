"""The ledger's files. These calls block, so they run in native threads."""
