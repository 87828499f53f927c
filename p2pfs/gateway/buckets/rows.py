"""The former place of `core/buckets/rows.py`, for the tools in `devtools/` that still import from here."""

from p2pfs.core.buckets.rows import OBJECT, BucketInfo, Object, to_object

__all__ = ["OBJECT", "BucketInfo", "Object", "to_object"]
