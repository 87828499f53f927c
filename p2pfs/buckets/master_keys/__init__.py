"""Master keys for server-side encryption: their use, their text form and their ledger rows.

See docs/internals/CIPHERS.md.
"""
