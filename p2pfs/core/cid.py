"""The former name of `p2pfs.core.ipld.cid`, which pickled CIDs refer to."""

from p2pfs.core.ipld.cid import CID

__all__ = ["CID"]
