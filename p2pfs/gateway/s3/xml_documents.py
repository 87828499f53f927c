"""The XML documents of S3: how answers are written, and how the bodies of requests are read."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple
from urllib.parse import quote
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat
from xml.sax.saxutils import escape

from p2pfs.gateway.s3.checksums import ALGORITHMS
from p2pfs.gateway.s3.error_codes import S3Error

NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
MAX_BYTES = 4 * 1024 * 1024
"""Of a document that is read: 10,000 parts with a checksum each, or 1000 keys with each character escaped."""
MAX_DEPTH = 12
MAX_DELETED = 1000
MAX_PARTS = 10_000
MAX_BUCKET_TAGS = 50
_NUMBER = re.compile("[0-9]{1,18}")
_CHECKSUMS = {row.element: name for name, row in ALGORITHMS.items()}

# --- out -----------------------------------------------------------------------------------------------------------

class RawXml(str):
    """A whole element as it is to be: its maker has used `text` on what users may have written."""


Content = str | int | bool | Iterable[tuple[str, "Content | None"]]
"""Text, or the elements within: pairs of name and content, left out where that is None."""
_PLAIN = re.compile("[\x20-%'-;=?-~]*")
"""Nothing in it has to be written in another way."""
_NO_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def document(name: str, content: Content = (), namespace: str = NAMESPACE) -> bytes:
    """A whole document: `document("Tagging", [("TagSet", [("Tag", [("Key", "a"), ("Value", "b")])])])`."""
    pieces = ['<?xml version="1.0" encoding="UTF-8"?>\n']
    _write(f'{name} xmlns="{namespace}"' if namespace else name, content, pieces)
    return "".join(pieces).encode()


def refusal(error: S3Error, resource: str, request_id: str) -> bytes:
    """What an error is answered with. It has no namespace, as S3's has none."""
    fields = [("Code", error.code), ("Message", error.message), *error.fields.items()]
    return document("Error", [*fields, ("Resource", resource), ("RequestId", request_id)], namespace="")


def namer(encoding_type: str) -> Callable[[str], str]:
    """How a listing writes keys, prefixes, delimiters and markers: `encoding-type=url` holds any character.

    Raises S3Error InvalidArgument for another type.
    """
    if encoding_type == "url":
        return quote
    if encoding_type:
        raise S3Error("InvalidArgument", "Invalid Encoding Method specified in Request",
                      ArgumentName="encoding-type", ArgumentValue=encoding_type)
    return str


def _write(tag: str, content: Content, pieces: list[str]) -> None:
    """A tag may have attributes."""
    pieces.append(f"<{tag}>")
    if isinstance(content, bool):
        pieces.append("true" if content else "false")
    elif isinstance(content, int):
        pieces.append(str(content))
    elif isinstance(content, str):
        pieces.append(text(content))
    else:
        for name, inner in content:
            if isinstance(inner, RawXml):
                pieces.append(inner)
            elif inner is not None:
                _write(name, inner, pieces)
    pieces.append(f"</{tag.partition(' ')[0]}>")


def text(content: str) -> str:
    """XML 1.0 has no way at all to write most control characters: a listing with one must still be readable."""
    if _PLAIN.fullmatch(content):
        return content
    return escape(_NO_XML.sub("\ufffd", content), {"\r": "&#13;"})


# --- in ------------------------------------------------------------------------------------------------------------

class ObjectIdentifier(NamedTuple):
    """An object to delete, and on what conditions."""

    key: str
    version_id: str = ""
    etag: str = ""
    size: str = ""
    last_modified: str = ""


class Deletion(NamedTuple):
    """Of DeleteObjects."""

    objects: list[ObjectIdentifier]
    is_quiet: bool
    """Only failures are wanted in the answer."""


class ChosenPart(NamedTuple):
    """A part that an upload is completed with."""

    number: int
    etag: str
    """Without quotes."""
    checksums: dict[str, str]
    """By the algorithm's name, in base64."""


def read_delete(body: bytes) -> Deletion:
    """The objects of `POST ?delete`. All readers raise S3Error MalformedXML."""
    root = read(body, "Delete", "Quiet Object* Object/Key Object/VersionId Object/ETag Object/Size "
                                "Object/LastModifiedTime")
    objects = [_doomed(item) for item in root.findall("Object")]
    if not 0 < len(objects) <= MAX_DELETED:
        raise S3Error("MalformedXML", f"{len(objects)} objects: 1 to {MAX_DELETED} can be deleted at once")
    return Deletion(objects, flag_at(root, "Quiet"))


def _doomed(item: Element) -> ObjectIdentifier:
    key = item.findtext("Key", "")
    if not key:
        raise S3Error("MalformedXML", "An Object has no Key")
    return ObjectIdentifier(key, *(value_at(item, name) for name in ("VersionId", "ETag", "Size", "LastModifiedTime")))


def read_complete(body: bytes) -> list[ChosenPart]:
    """The parts of CompleteMultipartUpload. Raises S3Error InvalidPartOrder, too."""
    elements = " ".join(f"Part/{name}" for name in ("PartNumber", "ETag", *_CHECKSUMS))
    parts = [_part(item) for item in read(body, "CompleteMultipartUpload", f"Part* {elements}")]
    if not 0 < len(parts) <= MAX_PARTS:
        raise S3Error("MalformedXML", f"{len(parts)} parts: an object has 1 to {MAX_PARTS}")
    if any(one.number >= next_.number for one, next_ in pairwise(parts)):
        raise S3Error("InvalidPartOrder")
    return parts


def _part(item: Element) -> ChosenPart:
    checksums = {_CHECKSUMS[child.tag]: (child.text or "").strip() for child in item if child.tag in _CHECKSUMS}
    return ChosenPart(number_at(item, "PartNumber"), unquoted(value_at(item, "ETag")), checksums)


def read_bucket_configuration(body: bytes) -> dict[str, str]:
    """The tags of CreateBucketConfiguration. Any LocationConstraint is accepted: a cluster is one region."""
    root = read(body, "CreateBucketConfiguration", "LocationConstraint Tags Tags/Tag* Tags/Tag/Key Tags/Tag/Value")
    return _tags(root.iterfind("Tags/Tag"), MAX_BUCKET_TAGS)


def read_versioning(body: bytes) -> str:
    """The status of VersioningConfiguration: Enabled or Suspended."""
    root = read(body, "VersioningConfiguration", "Status MfaDelete MFADelete")
    if {value_at(root, "MfaDelete"), value_at(root, "MFADelete")} - {"", "Disabled"}:
        raise S3Error("NotImplemented", "MFA delete is not implemented; nothing was changed")
    status = value_at(root, "Status")
    if status not in ("Enabled", "Suspended"):
        raise S3Error("IllegalVersioningConfigurationException", "Status is Enabled or Suspended")
    return status


def read_tagging(body: bytes, most: int = 10) -> dict[str, str]:
    """The tags of Tagging; an object has up to 10, a bucket 50. Raises S3Error InvalidTag, too."""
    root = read(body, "Tagging", "TagSet TagSet/Tag* TagSet/Tag/Key TagSet/Tag/Value")
    return _tags(root.iterfind("TagSet/Tag"), most)


def _tags(elements: Iterable[Element], most: int) -> dict[str, str]:
    return check_tags([(tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in elements], most)


def check_tags(pairs: list[tuple[str, str]], most: int) -> dict[str, str]:
    """Tags by their keys. Raises S3Error InvalidTag."""
    tags = dict(pairs)
    if len(tags) < len(pairs) or len(tags) > most:
        raise S3Error("InvalidTag", f"There are up to {most} tags, each with a key of its own")
    if any(not 0 < len(key) <= 128 or len(value) > 256 for key, value in pairs):
        raise S3Error("InvalidTag", "The key of a tag has 1 to 128 characters, its value up to 256")
    if any(_NO_XML.search(key + value) for key, value in pairs):
        raise S3Error("InvalidTag", "A tag contains a character that XML cannot represent")
    return tags


def unquoted(etag: str) -> str:
    """An ETag without the quotes that it has or has not."""
    return etag.strip().removeprefix('"').removesuffix('"')


def value_at(item: Element, path: str) -> str:
    """The text of an element within, without spaces around it; empty: there is none."""
    return item.findtext(path, "").strip()


def number_at(item: Element, path: str) -> int:
    """A whole number. Raises S3Error MalformedXML."""
    text = value_at(item, path)
    if not _NUMBER.fullmatch(text):
        raise S3Error("MalformedXML", f"{path} must be a whole number")
    return int(text)


def flag_at(item: Element, path: str) -> bool:
    """A boolean; False if the element is absent. Raises S3Error MalformedXML."""
    text = value_at(item, path).lower()
    if text not in ("", "true", "false", "1", "0"):
        raise S3Error("MalformedXML", f"{path} must be true or false")
    return text in ("true", "1")


def read(body: bytes, name: str, elements: str | None = None) -> Element:
    """The root of a document, which must have this name; namespaces and attributes are left out.

    `elements` lists the paths of all elements that the caller reads, with `*` after those that may be repeated.
    Raises S3Error MalformedXML, and NotImplemented for any other element.
    """
    if len(body) > MAX_BYTES:
        raise S3Error("MalformedXML", f"The document is longer than {MAX_BYTES} bytes")
    builder, depth = TreeBuilder(), 0

    def start(tag: str, attributes: Mapping[str, str]) -> None:
        nonlocal depth
        depth += 1
        if depth > MAX_DEPTH:
            raise S3Error("MalformedXML", f"Elements are nested more than {MAX_DEPTH} deep")
        builder.start(tag.rpartition("}")[2], {})

    def end(tag: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(tag)

    def refuse(*_: object) -> None:
        raise S3Error("MalformedXML", "A document type is not allowed: neither are entities")

    parser = expat.ParserCreate("utf-8", "}")
    parser.buffer_text = True
    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = refuse
    try:
        parser.Parse(body, True)
    except expat.ExpatError as error:
        raise S3Error("MalformedXML", f"The body is no XML: {error}") from None
    root = builder.close()
    if root.tag != name:
        raise S3Error("MalformedXML", f"{name} is wanted, not {root.tag}")
    if elements is not None:
        _check_elements(root, frozenset(elements.split()), "")
    return root


def _check_elements(parent: Element, known: frozenset[str], above: str) -> None:
    seen = set()
    for child in parent:
        path = above + child.tag
        if f"{path}*" not in known:
            if path not in known:
                raise S3Error("NotImplemented", f"The element {path} is not implemented; nothing was changed")
            if path in seen:
                raise S3Error("MalformedXML", f"The element {path} is given twice")
            seen.add(path)
        if len(child):
            _check_elements(child, known, f"{path}/")
