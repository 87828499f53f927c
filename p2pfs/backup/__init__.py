"""The recovery kit, and the merging of exported rows into the ledger."""
