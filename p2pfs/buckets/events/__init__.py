"""Events of buckets: derived by the Raft leader, queued in the ledger, and sent to webhooks."""
