"""The former place of `gateway/common/file_names.py`, for the fuzz targets that still import from here."""

from p2pfs.gateway.common.file_names import decode_filename, display_name, disposition, type_by_content, type_by_name

__all__ = ["decode_filename", "display_name", "disposition", "type_by_content", "type_by_name"]
