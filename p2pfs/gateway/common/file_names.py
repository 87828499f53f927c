"""Formats file names for headers and HTML pages, and detects a file's content type from its name or first bytes."""

import codecs
import json
import mimetypes
import re
from urllib.parse import quote, unquote_to_bytes

_PLAIN = re.compile(r"[A-Za-z0-9 !#$&+.^_`{}~()\[\]@,;=-]*")
_HIGH_ESCAPES = re.compile("%[89a-fA-F][0-9a-fA-F]")
_JOINER = "\u200d"
"""The zero-width joiner is invisible, but part of many emoji."""
MAX_CHARS = 255

# Ignore the system's MIME table, so that every node reports the same types.
_types = mimetypes.MimeTypes()
for _extension, _type in {
    ".md": "text/markdown", ".wasm": "application/wasm", ".mjs": "text/javascript", ".js": "text/javascript",
    ".webp": "image/webp", ".avif": "image/avif", ".woff": "font/woff", ".woff2": "font/woff2",
    ".mkv": "video/x-matroska", ".flac": "audio/flac", ".ogg": "audio/ogg", ".opus": "audio/ogg", ".m4a": "audio/mp4",
    ".log": "text/plain", ".ini": "text/plain", ".conf": "text/plain", ".toml": "application/toml",
    ".yaml": "application/yaml", ".yml": "application/yaml", ".xml": "application/xml", ".gz": "application/gzip",
    ".xz": "application/x-xz", ".zst": "application/zstd", ".bz2": "application/x-bzip2",
    ".7z": "application/x-7z-compressed", ".epub": "application/epub+zip",
    ".webmanifest": "application/manifest+json", ".car": "application/vnd.ipld.car",
}.items():
    _types.add_type(_type, _extension)
_ENCODING_TYPES = {"gzip": "application/gzip", "bzip2": "application/x-bzip2", "xz": "application/x-xz"}
_MAGIC_NUMBERS = (
    (b"\x89PNG\r\n\x1a\n", "image/png"), (b"\xff\xd8\xff", "image/jpeg"), (b"GIF8", "image/gif"),
    (b"%PDF-", "application/pdf"), (b"PK\x03\x04", "application/zip"), (b"\x1f\x8b", "application/gzip"),
    (b"OggS", "audio/ogg"), (b"ID3", "audio/mpeg"), (b"fLaC", "audio/flac"), (b"\x1aE\xdf\xa3", "video/webm"),
    (b"\0asm", "application/wasm"), (b"wOF2", "font/woff2"),
)
SNIFF_BYTES = 4096
"""The number of leading bytes used for content sniffing."""


def type_by_name(name: str) -> str | None:
    """Return the Content-Type for the name's extension, or None if it is unknown."""
    mime, encoding = _types.guess_type("x" + name[-64:].replace("/", "_"), strict=False)
    if encoding:
        return _ENCODING_TYPES.get(encoding, "application/octet-stream")
    return f"{mime}; charset=utf-8" if mime and mime.startswith("text/") else mime


def type_by_content(head: bytes, is_complete: bool) -> str:
    """Sniff the Content-Type from the first SNIFF_BYTES of a file. `is_complete` means that this is the whole file."""
    for magic, mime in _MAGIC_NUMBERS:
        if head.startswith(magic):
            return mime
    if head[:4] == b"RIFF" and head[8:12] == b"WEBP":
        return "image/webp"
    if head[4:8] == b"ftyp":
        return "image/avif" if head[8:12] == b"avif" else "video/mp4"
    start = head.lstrip().lower()
    if start.startswith((b"<!doctype html", b"<html")):
        return "text/html; charset=utf-8"
    if start.startswith(b"<svg") or (start.startswith(b"<?xml") and b"<svg" in start):
        return "image/svg+xml"
    if not is_utf8_text(head, is_complete):
        return "application/octet-stream"
    return "application/json" if is_complete and _is_json(start) else "text/plain; charset=utf-8"


def is_utf8_text(head: bytes, is_complete: bool) -> bool:
    """Return whether a file begins like text in UTF-8. Unless `is_complete`, the last character may be truncated."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head, final=is_complete)
    except UnicodeDecodeError:
        return False
    return b"\0" not in head


def _is_json(text: bytes) -> bool:
    if not text.startswith((b"{", b"[")):
        return False
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def decode_filename(text: str) -> str:
    """Decode the `filename` parameter. Kubo's directory listings percent-encode non-ASCII names twice."""
    if text.isascii() and _HIGH_ESCAPES.search(text):
        return unquote_to_bytes(text).decode("utf-8", "surrogateescape")
    return text


def disposition(kind: str, name: str) -> str:
    """Return an `inline` or `attachment` Content-Disposition value with a file name (RFC 6266, RFC 8187)."""
    name = name[:MAX_CHARS].replace("/", "_")
    if _PLAIN.fullmatch(name):
        return f'{kind}; filename="{name}"'
    ascii_name = "".join(char if _PLAIN.fullmatch(char) else "_" for char in name)
    encoded = quote(name.encode("utf-8", "replace"), safe="")
    return f"{kind}; filename=\"{ascii_name}\"; filename*=UTF-8''{encoded}"


def display_name(name: str) -> str:
    """Return the name for display, with line breaks, bidirectional controls and other invisible characters escaped."""
    if name.isprintable():
        return name
    return "".join(
        char if char.isprintable() or char == _JOINER else ascii(char)[1:-1] for char in name
    )


def escaped(name: str) -> str:
    """Percent-encode everything except letters, digits and -._~, so that the name is a single URL path segment."""
    return quote(name.encode("utf-8", "surrogateescape"), safe="")
