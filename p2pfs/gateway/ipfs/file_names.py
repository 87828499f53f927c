"""What users call their files, as text for headers and pages; and what a name says of a file's type."""

from __future__ import annotations

import codecs
import json
import mimetypes
import re
from urllib.parse import quote, unquote_to_bytes

_PLAIN = re.compile(r"[A-Za-z0-9 !#$&+.^_`{}~()\[\]@,;=-]*")
_HIGH_ESCAPES = re.compile("%[89a-fA-F][0-9a-fA-F]")
_JOINER = "\u200d"
"""Invisible, and part of many emoji."""
MAX_CHARS = 255

# Not those of the machine: every node says the same.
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
_ENCODED = {"gzip": "application/gzip", "bzip2": "application/x-bzip2", "xz": "application/x-xz"}
_BEGINNINGS = (
    (b"\x89PNG\r\n\x1a\n", "image/png"), (b"\xff\xd8\xff", "image/jpeg"), (b"GIF8", "image/gif"),
    (b"%PDF-", "application/pdf"), (b"PK\x03\x04", "application/zip"), (b"\x1f\x8b", "application/gzip"),
    (b"OggS", "audio/ogg"), (b"ID3", "audio/mpeg"), (b"fLaC", "audio/flac"), (b"\x1aE\xdf\xa3", "video/webm"),
    (b"\0asm", "application/wasm"), (b"wOF2", "font/woff2"),
)
LOOK_BYTES = 4096
"""So much of a file's beginning tells what it is."""


def type_by_name(name: str) -> str | None:
    """The Content-Type that a name promises, if any."""
    found, encoding = _types.guess_type("x" + name[-64:].replace("/", "_"), strict=False)
    if encoding:
        return _ENCODED.get(encoding, "application/octet-stream")
    return f"{found}; charset=utf-8" if found and found.startswith("text/") else found


def type_by_content(beginning: bytes, is_all: bool) -> str:
    """The Content-Type that the first LOOK_BYTES of a file suggest; `is_all`: it has no more."""
    for magic, found in _BEGINNINGS:
        if beginning.startswith(magic):
            return found
    if beginning[:4] == b"RIFF" and beginning[8:12] == b"WEBP":
        return "image/webp"
    if beginning[4:8] == b"ftyp":
        return "image/avif" if beginning[8:12] == b"avif" else "video/mp4"
    start = beginning.lstrip().lower()
    if start.startswith((b"<!doctype html", b"<html")):
        return "text/html; charset=utf-8"
    if start.startswith(b"<svg") or (start.startswith(b"<?xml") and b"<svg" in start):
        return "image/svg+xml"
    try:
        # The last character may be cut off.
        codecs.getincrementaldecoder("utf-8")().decode(beginning, final=is_all)
    except UnicodeDecodeError:
        return "application/octet-stream"
    if b"\0" in beginning:
        return "application/octet-stream"
    return "application/json" if is_all and _is_json(start) else "text/plain; charset=utf-8"


def _is_json(text: bytes) -> bool:
    if not text.startswith((b"{", b"[")):
        return False
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def wished(text: str) -> str:
    """A name from the parameter `filename`. Kubo's listings write names beyond ASCII with their escapes escaped."""
    if text.isascii() and _HIGH_ESCAPES.search(text):
        return unquote_to_bytes(text).decode("utf-8", "surrogateescape")
    return text


def disposition(kind: str, name: str) -> str:
    """Content-Disposition: `inline` or `attachment`, with a name for whoever saves it (RFC 6266, RFC 8187)."""
    name = name[:MAX_CHARS].replace("/", "_")
    if _PLAIN.fullmatch(name):
        return f'{kind}; filename="{name}"'
    ascii_name = "".join(char if _PLAIN.fullmatch(char) else "_" for char in name)
    encoded = quote(name.encode("utf-8", "replace"), safe="")
    return f"{kind}; filename=\"{ascii_name}\"; filename*=UTF-8''{encoded}"


def shown(name: str) -> str:
    """A name for people, on one line and in one direction: what cannot be seen is written as an escape."""
    if name.isprintable():
        return name
    return "".join(
        char if char.isprintable() or char == _JOINER else ascii(char)[1:-1] for char in name
    )
