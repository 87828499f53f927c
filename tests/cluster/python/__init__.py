"""The file objects of `Client`, and `p2pfs://` for fsspec."""
