"""Replicates metadata between nodes: the pin catalog by anti-entropy, and the S3 ledger by Raft."""
