"""The former place of the parser of a bucket's encryption, for the fuzz targets that still import from here."""

from p2pfs.gateway.s3.handlers.bucket_encryption import from_xml

__all__ = ["from_xml"]
