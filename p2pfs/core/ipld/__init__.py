"""IPLD formats: CIDs, multihashes, dag-pb, UnixFS, HAMT and CAR, and the chunking of files."""
