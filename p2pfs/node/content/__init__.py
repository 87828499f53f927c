"""Makes written content durable: its redundancy policy, its ingest, and the publishing of its pins."""
