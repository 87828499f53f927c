"""Master keys for server-side encryption: their use, their text form and their ledger rows (docs/ENCRYPTION.md)."""
