"""The former place of the parsers of ranges, for the fuzz targets that still import from here."""

from p2pfs.gateway.common.file_response import MAX_RANGES
from p2pfs.gateway.common.file_response import requested_ranges as parse
from p2pfs.gateway.http.conditional import ByteRange
from p2pfs.gateway.ipfs.entity_bytes import EntityBytes

__all__ = ["MAX_RANGES", "ByteRange", "EntityBytes", "parse"]
