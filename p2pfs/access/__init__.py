"""Who a caller is and what it may do: identities, access keys, tokens, and their end (docs/internals/TRUST.md)."""
