"""Raft as a pure state machine. It orders the changes to the ledger."""
