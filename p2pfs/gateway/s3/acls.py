"""Parses and evaluates S3 ACLs.

A bucket or object is public, open to any access key, or private, so only canned ACLs are stored. Explicit grants must
be equivalent to a canned ACL, or they are rejected.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from xml.etree.ElementTree import Element

from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.xml_documents import read, value_at

OWNER_ID = "p2pfs"
OWNER = [("ID", OWNER_ID), ("DisplayName", OWNER_ID)]
"""All buckets and objects have this owner."""
EVERYBODY = "http://acs.amazonaws.com/groups/global/AllUsers"
SIGNERS = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"
"""The group of all callers that have an access key."""
Grants = frozenset[tuple[str, str]]
"""Pairs of grantee and permission."""
OPEN: dict[str, Grants] = {
    "public-read": frozenset(((EVERYBODY, "READ"),)),
    "public-read-write": frozenset(((EVERYBODY, "READ"), (EVERYBODY, "WRITE"))),
    "authenticated-read": frozenset(((SIGNERS, "READ"),)),
}
PRIVATE = frozenset(("private", "bucket-owner-read", "bucket-owner-full-control", "aws-exec-read"))
"""Canned ACLs that are equivalent to private here: they grant nothing beyond the access key's own rights."""
_HEADERS = {f"x-amz-grant-{it.lower().replace('_', '-')}": it
            for it in ("READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL")}
_ELEMENTS = " ".join((
    "Owner Owner/ID Owner/DisplayName AccessControlList AccessControlList/Grant* AccessControlList/Grant/Permission",
    # minio-go sends xsi:type as an element, too
    *(f"AccessControlList/Grant/Grantee{it}" for it in ("", "/ID", "/DisplayName", "/URI", "/EmailAddress", "/Type")),
))


def allows(acl: str, permission: str, is_signer: bool) -> bool:
    """Return whether the ACL grants READ or WRITE to an anonymous caller, or to any access key if `is_signer`."""
    grants = OPEN.get(acl, frozenset())
    return (EVERYBODY, permission) in grants or (is_signer and (SIGNERS, permission) in grants)


def of_headers(headers: Mapping[str, str]) -> str:
    """Return the ACL in the request headers as a key of `OPEN`, or an empty string if private. Raises S3Error."""
    wanted = headers.get("x-amz-acl", "private")
    grants = [
        (_grantee(text), permission)
        for name, permission in _HEADERS.items() if name in headers for text in headers[name].split(",") if text.strip()
    ]
    if wanted not in OPEN and wanted not in PRIVATE:
        raise S3Error("InvalidArgument", ArgumentName="x-amz-acl", ArgumentValue=wanted)
    canned = wanted if wanted in OPEN else ""
    if grants and "x-amz-acl" in headers and _name(grants) != canned:
        raise S3Error("InvalidRequest", "Specifying both Canned ACLs and Header Grants is not allowed")
    return _name(grants) if grants else canned


def of_request(headers: Mapping[str, str], body: bytes) -> str:
    """Like `of_headers`, for PutBucketAcl and PutObjectAcl, which also accept an AccessControlPolicy body."""
    if not body:
        return of_headers(headers)
    root = read(body, "AccessControlPolicy", _ELEMENTS)
    if value_at(root, "Owner/ID") not in ("", OWNER_ID):
        raise S3Error("AccessDenied", f"An ACL cannot change the owner, which is {OWNER_ID}")
    wanted = _name(map(_grant, root.findall("AccessControlList/Grant")))
    if not headers.keys().isdisjoint(("x-amz-acl", *_HEADERS)) and of_headers(headers) != wanted:
        raise S3Error("InvalidRequest", "The ACL in the headers differs from the one in the body")
    return wanted


def _grant(item: Element) -> tuple[str, str]:
    grantees = [text for name in ("URI", "ID", "EmailAddress") if (text := value_at(item, f"Grantee/{name}"))]
    if len(grantees) != 1 or value_at(item, "Permission") not in _HEADERS.values():
        raise S3Error("MalformedXML", f"A Grant must have one grantee and a Permission: {', '.join(_HEADERS.values())}")
    return grantees[0], value_at(item, "Permission")


def to_document(acl: str) -> list[tuple[str, Any]]:
    """Return the children of the AccessControlPolicy element for a canned ACL."""
    grants = [(("Group", [("URI", who)]), permission) for who, permission in sorted(OPEN.get(acl, frozenset()))]
    return [("Owner", OWNER), ("AccessControlList", [
        ("Grant", [(_element(kind), fields), ("Permission", permission)])
        for (kind, fields), permission in [*grants, (("CanonicalUser", OWNER), "FULL_CONTROL")]
    ])]


def _element(kind: str) -> str:
    return f'Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{kind}"'


def _grantee(text: str) -> str:
    """Return the grantee in `uri="http://…"` or `id="…"`."""
    kind, _, value = text.strip().partition("=")
    return value.strip('"') if kind.lower() in ("uri", "id") else text


def _name(grants: Iterable[tuple[str, str]]) -> str:
    """Return the canned ACL that is equivalent to the grants, ignoring the owner's implicit FULL_CONTROL."""
    opened = frozenset(grants) - {(OWNER_ID, "FULL_CONTROL")}
    name = next((name for name, wanted in OPEN.items() if wanted == opened), "")
    if opened and not name:
        raise S3Error("AccessControlListNotSupported")
    return name
