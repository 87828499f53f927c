"""`p2pfs://` for fsspec (docs/reference/PYTHON.md). Only fsspec imports this package, through an entry point."""
