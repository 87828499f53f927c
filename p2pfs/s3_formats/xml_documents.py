"""Serializes the XML of S3 responses, and parses the XML of request bodies and the JSON that stands for it."""

import functools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, NamedTuple
from urllib.parse import quote
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat
from xml.sax.saxutils import escape

from p2pfs import errors
from p2pfs.s3_formats.checksums import ALGORITHMS
from p2pfs.s3_formats.error_codes import S3Error

NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
MAX_BYTES = 4 * 1024 * 1024
"""The size limit of a request document. It fits 10,000 parts with checksums, or 1000 fully escaped keys."""
MAX_DEPTH = 12
MAX_ELEMENTS = 150_000
"""Enough for 10,000 parts with every checksum. MAX_BYTES of empty elements would take 70 MiB."""
MAX_DELETE_KEYS = 1000
MAX_PARTS = 10_000
MAX_BUCKET_TAGS = 50
_NUMBER = re.compile("[0-9]{1,18}")
_CHECKSUMS = {row.element: name for name, row in ALGORITHMS.items()}

# --- serialization -------------------------------------------------------------------------------------------------


class RawXml(str):
    """A complete element that is written verbatim. Its creator must escape user input with `text`."""


XmlContent = str | int | bool | Iterable[tuple[str, "XmlContent | None"]]
"""Text, or child elements as (name, content) pairs. A pair whose content is None is omitted."""
_PLAIN = re.compile("[\x20-%'-;=?-~]*")
"""Matches text that needs no escaping."""
_INVALID_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def document(name: str, content: XmlContent = (), namespace: str = NAMESPACE) -> bytes:
    """Serialize a document, such as `document("Tagging", [("TagSet", [("Tag", [("Key", "a"), ("Value", "b")])])])`."""
    out = ['<?xml version="1.0" encoding="UTF-8"?>\n']
    _write(f'{name} xmlns="{namespace}"' if namespace else name, content, out)
    return "".join(out).encode()


def error_document(error: S3Error, resource: str, request_id: str) -> bytes:
    """Serialize an Error document. As in Amazon S3, it has no namespace."""
    fields = [("Code", error.code), ("Message", error.message), *error.fields.items()]
    return document("Error", [*fields, ("Resource", resource), ("RequestId", request_id)], namespace="")


def key_encoder(encoding_type: str) -> Callable[[str], str]:
    """Return the encoder for a listing's keys, prefixes, delimiters and markers.

    `encoding-type=url` can represent any character. Raises S3Error InvalidArgument for an unknown type.
    """
    if encoding_type == "url":
        return quote
    if encoding_type:
        raise S3Error("InvalidArgument", "Invalid Encoding Method specified in Request",
                      ArgumentName="encoding-type", ArgumentValue=encoding_type)
    return str


def _write(tag: str, content: XmlContent, out: list[str]) -> None:
    """Append an element to `out`. `tag` may include attributes."""
    out.append(f"<{tag}>")
    if isinstance(content, bool):
        out.append("true" if content else "false")
    elif isinstance(content, int):
        out.append(str(content))
    elif isinstance(content, str):
        out.append(text(content))
    else:
        for name, inner in content:
            if isinstance(inner, RawXml):
                out.append(inner)
            elif inner is not None:
                _write(name, inner, out)
    out.append(f"</{tag.partition(' ')[0]}>")


def text(content: str) -> str:
    """Escape text. Characters that XML 1.0 cannot represent become U+FFFD, so that a listing stays parseable."""
    if _PLAIN.fullmatch(content):
        return content
    return escape(_INVALID_XML.sub("\ufffd", content), {"\r": "&#13;"})


# --- parsing -------------------------------------------------------------------------------------------------------

class ObjectIdentifier(NamedTuple):
    """An object to delete, with its preconditions."""

    key: str
    version_id: str = ""
    etag: str = ""
    size: str = ""
    last_modified: str = ""


class DeleteRequest(NamedTuple):
    """A parsed DeleteObjects request."""

    objects: list[ObjectIdentifier]
    is_quiet: bool
    """Whether the response should list only failures."""


class CompletedPart(NamedTuple):
    """A part listed in a CompleteMultipartUpload request."""

    number: int
    etag: str
    """The ETag without quotes."""
    checksums: dict[str, str]
    """The base64 checksums by algorithm name."""


def read_delete(body: bytes) -> DeleteRequest:
    """Parse the body of DeleteObjects. Like all the parsers here, it raises S3Error MalformedXML."""
    root = read(body, "Delete", "Quiet Object* Object/Key Object/VersionId Object/ETag Object/Size "
                                "Object/LastModifiedTime")
    objects = [_parse_identifier(item) for item in root.findall("Object")]
    if not 0 < len(objects) <= MAX_DELETE_KEYS:
        raise S3Error("MalformedXML", f"{len(objects)} objects: 1 to {MAX_DELETE_KEYS} can be deleted at once")
    return DeleteRequest(objects, flag_at(root, "Quiet"))


def _parse_identifier(item: Element) -> ObjectIdentifier:
    key = item.findtext("Key", "")
    if not key:
        raise S3Error("MalformedXML", "An Object has no Key")
    return ObjectIdentifier(key, *(value_at(item, name) for name in ("VersionId", "ETag", "Size", "LastModifiedTime")))


def read_complete(body: bytes) -> list[CompletedPart]:
    """Parse the body of CompleteMultipartUpload. Also raises S3Error InvalidPartOrder."""
    elements = " ".join(f"Part/{name}" for name in ("PartNumber", "ETag", *_CHECKSUMS))
    parts = [_parse_part(item) for item in read(body, "CompleteMultipartUpload", f"Part* {elements}")]
    if not 0 < len(parts) <= MAX_PARTS:
        raise S3Error("MalformedXML", f"{len(parts)} parts: an object has 1 to {MAX_PARTS}")
    if any(one.number >= next_.number for one, next_ in pairwise(parts)):
        raise S3Error("InvalidPartOrder")
    return parts


def _parse_part(item: Element) -> CompletedPart:
    checksums = {_CHECKSUMS[child.tag]: (child.text or "").strip() for child in item if child.tag in _CHECKSUMS}
    return CompletedPart(number_at(item, "PartNumber"), unquote_etag(value_at(item, "ETag")), checksums)


def read_bucket_configuration(body: bytes) -> dict[str, str]:
    """Return the tags of a CreateBucketConfiguration. Any LocationConstraint is accepted, as a cluster is one region.
    """
    root = read(body, "CreateBucketConfiguration", "LocationConstraint Tags Tags/Tag* Tags/Tag/Key Tags/Tag/Value")
    return _tags(root.iterfind("Tags/Tag"), MAX_BUCKET_TAGS)


def read_versioning(body: bytes) -> str:
    """Return the status in a VersioningConfiguration: Enabled or Suspended."""
    root = read(body, "VersioningConfiguration", "Status MfaDelete MFADelete")
    if {value_at(root, "MfaDelete"), value_at(root, "MFADelete")} - {"", "Disabled"}:
        raise S3Error("NotImplemented", "MFA delete is not implemented; nothing was changed")
    status = value_at(root, "Status")
    if status not in ("Enabled", "Suspended"):
        raise S3Error("IllegalVersioningConfigurationException", "Status must be Enabled or Suspended")
    return status


def read_tagging(body: bytes, max_tags: int = 10) -> dict[str, str]:
    """Parse a Tagging document. An object may have 10 tags and a bucket 50. Also raises S3Error InvalidTag."""
    root = read(body, "Tagging", "TagSet TagSet/Tag* TagSet/Tag/Key TagSet/Tag/Value")
    return _tags(root.iterfind("TagSet/Tag"), max_tags)


def _tags(elements: Iterable[Element], max_tags: int) -> dict[str, str]:
    return check_tags([(tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in elements], max_tags)


def check_tags(pairs: list[tuple[str, str]], max_tags: int) -> dict[str, str]:
    """Validate tags and return them as a dict. Raises S3Error InvalidTag."""
    tags = dict(pairs)
    if len(tags) < len(pairs) or len(tags) > max_tags:
        raise S3Error("InvalidTag", f"At most {max_tags} tags are allowed, with unique keys")
    if any(not 0 < len(key) <= 128 or len(value) > 256 for key, value in pairs):
        raise S3Error("InvalidTag", "The key of a tag has 1 to 128 characters, its value up to 256")
    if any(_INVALID_XML.search(key + value) for key, value in pairs):
        raise S3Error("InvalidTag", "A tag contains a character that XML cannot represent")
    return tags


def unquote_etag(etag: str) -> str:
    """Strip the quotes from an ETag, if it has any."""
    return etag.strip().removeprefix('"').removesuffix('"')


def value_at(item: Element, path: str) -> str:
    """Return the stripped text of the element at `path`, or an empty string if it is absent."""
    return item.findtext(path, "").strip()


def number_at(item: Element, path: str) -> int:
    """Return the element at `path` as a non-negative integer. Raises S3Error MalformedXML."""
    text = value_at(item, path)
    if not _NUMBER.fullmatch(text):
        raise S3Error("MalformedXML", f"{path} must be a whole number")
    return int(text)


def flag_at(item: Element, path: str) -> bool:
    """Return the element at `path` as a boolean, or False if it is absent. Raises S3Error MalformedXML."""
    text = value_at(item, path).lower()
    if text not in ("", "true", "false", "1", "0"):
        raise S3Error("MalformedXML", f"{path} must be true or false")
    return text in ("true", "1")


def read(body: bytes, name: str, elements: str | None = None) -> Element:
    """Parse a document and return its root element, which must be `name`. Namespaces and attributes are dropped.

    `elements` lists the paths of all elements that the caller reads, with `*` after those that may repeat. Raises
    S3Error MalformedXML, or NotImplemented for an element that is not listed.
    """
    if len(body) > MAX_BYTES:
        raise S3Error("MalformedXML", f"The document is longer than {MAX_BYTES} bytes")
    builder, depth, count = TreeBuilder(), 0, 0

    def start(tag: str, attributes: list[str]) -> None:
        nonlocal depth, count
        depth, count = depth + 1, count + 1
        if count > MAX_ELEMENTS:
            raise S3Error("MalformedXML", f"The document has more than {MAX_ELEMENTS} elements")
        if depth > MAX_DEPTH:
            raise S3Error("MalformedXML", f"Elements are nested more than {MAX_DEPTH} deep")
        builder.start(tag.rpartition(":")[2], {})

    def end(tag: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(tag)

    def reject(*_: object) -> None:
        raise S3Error("MalformedXML", "DTDs and entities are not allowed")

    # Namespaces are not resolved: expat would copy a long one for each name, which turns 100 KB into 400 MiB.
    parser = expat.ParserCreate("utf-8", intern=None)
    parser.buffer_text = parser.ordered_attributes = True  # a list takes less memory than a dict
    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = reject
    try:
        parser.Parse(body, True)
    except expat.ExpatError as error:
        raise S3Error("MalformedXML", f"The body is not valid XML: {error}") from None
    root = builder.close()
    if root.tag != name:
        raise S3Error("MalformedXML", f"Expected {name}, not {root.tag}")
    if elements is not None:
        _check_elements(root, frozenset(elements.split()), "")
    return root


def _check_elements(parent: Element, known: frozenset[str], parent_path: str) -> None:
    seen = set()
    for child in parent:
        path = parent_path + child.tag
        if f"{path}*" not in known:
            if path not in known:
                raise S3Error("NotImplemented", f"The element {path} is not implemented; nothing was changed")
            if path in seen:
                raise S3Error("MalformedXML", f"The element {path} is given twice")
            seen.add(path)
        if len(child):
            _check_elements(child, known, f"{path}/")


def iso_time(at_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 timestamp for XML, truncated to seconds."""
    return _iso_time(at_ms // 1000)


@functools.lru_cache(1024)
def _iso_time(at_s: int) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")


# --- the JSON that `aws s3api` takes, converted to the XML that it sends, for S3's parsers to validate --

_MAX_DEPTH = 8
_FILTERS = ("Filter", "And", "Condition")
_NOT_TEXT = re.compile("[\x00-\x08\x0b-\x1f\ud800-\udfff\ufffe\uffff]")
"""What XML cannot hold, or would change."""
Fields = dict[str, Any]


def parse_json(text: str | bytes, words: str = "") -> Fields:
    """Parse an object. `words` names what else the user may give. Raises UsageError."""
    try:
        value = json.loads(text, object_pairs_hook=_unique)
    except (ValueError, RecursionError) as error:
        raise errors.UsageError(f"give {words}{' or ' * bool(words)}the JSON that `aws s3api` takes: {error}") from None
    if not isinstance(value, dict):
        raise errors.UsageError("the JSON must be an object")
    return value


def _unique(pairs: list[tuple[str, Any]]) -> Fields:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("an object has a field twice")
    return fields


def to_xml(root: str, fields: Fields) -> bytes:
    """Return the document with this root element. Raises UsageError."""
    return document(root, list(_json_elements(fields, _MAX_DEPTH)))


def _json_elements(fields: Fields, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the elements that Amazon's SDKs send. Nulls and wrong types are refused: they could empty a filter."""
    def content(name: str, value: object) -> object:
        if isinstance(value, dict) and depth and (value or name in _FILTERS):
            return list(_json_elements(value, depth - 1))
        if name not in _FILTERS and isinstance(value, int | str) and not _NOT_TEXT.search(str(value)):
            return value
        raise errors.UsageError(f"the value of {name} is not valid")

    for name, value in fields.items():
        if not re.fullmatch("[A-Za-z]{1,64}", name):
            raise errors.UsageError(f"there is no field {name[:64]!r}")
        if isinstance(value, list) and name.endswith(("s", "Set")):
            items = [(name.removesuffix("s").removesuffix("Set"), content(name, it)) for it in value]
            yield from [(name, items)] if name in ("RoutingRules", "TagSet") else items
        else:
            is_key_filter = name == "Key" and isinstance(value, dict)
            yield "S3Key" if is_key_filter else name.removesuffix("Arn"), content(name, value)
