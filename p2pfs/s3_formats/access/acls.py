"""Parses and evaluates S3 ACLs.

A bucket or object is public, open to any access key, or private, so only canned ACLs are stored. Explicit grants must
be equivalent to a canned ACL, or they are rejected.
"""

from collections.abc import Iterable, Mapping
from typing import Any
from xml.etree.ElementTree import Element

from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import read, value_at

OWNER_ID = "p2pfs"
OWNER = [("ID", OWNER_ID), ("DisplayName", OWNER_ID)]
"""All buckets and objects have this owner."""
ALL_USERS = "http://acs.amazonaws.com/groups/global/AllUsers"
AUTHENTICATED_USERS = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"
"""The group of all callers that have an access key."""
Grants = frozenset[tuple[str, str]]
"""Pairs of grantee and permission."""
PUBLIC_ACLS: dict[str, Grants] = {
    "public-read": frozenset(((ALL_USERS, "READ"),)),
    "public-read-write": frozenset(((ALL_USERS, "READ"), (ALL_USERS, "WRITE"))),
    "authenticated-read": frozenset(((AUTHENTICATED_USERS, "READ"),)),
}
PRIVATE_ACLS = frozenset(("private", "bucket-owner-read", "bucket-owner-full-control", "aws-exec-read"))
"""Canned ACLs that are equivalent to private here: they grant nothing beyond the access key's own rights."""
_GRANT_HEADERS = {f"x-amz-grant-{it.lower().replace('_', '-')}": it
            for it in ("READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL")}
_ELEMENTS = " ".join((
    "Owner Owner/ID Owner/DisplayName AccessControlList AccessControlList/Grant* AccessControlList/Grant/Permission",
    # minio-go sends xsi:type as an element, too
    *(f"AccessControlList/Grant/Grantee{it}" for it in ("", "/ID", "/DisplayName", "/URI", "/EmailAddress", "/Type")),
))


def allows(acl: str, permission: str, is_authenticated: bool) -> bool:
    """Return whether the ACL grants READ or WRITE to an anonymous caller, or to any access key if `is_authenticated`.
    """
    grants = PUBLIC_ACLS.get(acl, frozenset())
    return (ALL_USERS, permission) in grants or (is_authenticated and (AUTHENTICATED_USERS, permission) in grants)


def from_headers(headers: Mapping[str, str]) -> str:
    """Return the ACL in the request headers as a key of `PUBLIC_ACLS`, or an empty string if private. Raises S3Error.
    """
    acl = headers.get("x-amz-acl", "")  # Amazon takes an empty one as absent, and s3fs sent that until 2023
    grants = [
        (_parse_grantee(text), permission)
        for name, permission in _GRANT_HEADERS.items() if name in headers
        for text in headers[name].split(",") if text.strip()
    ]
    if acl and acl not in PUBLIC_ACLS and acl not in PRIVATE_ACLS:
        raise S3Error("InvalidArgument", ArgumentName="x-amz-acl", ArgumentValue=acl)
    canned = acl if acl in PUBLIC_ACLS else ""
    if grants and acl and _to_canned(grants) != canned:
        raise S3Error("InvalidRequest", "Specifying both Canned ACLs and Header Grants is not allowed")
    return _to_canned(grants) if grants else canned


def from_request(headers: Mapping[str, str], body: bytes) -> str:
    """Like `from_headers`, for PutBucketAcl and PutObjectAcl, which also accept an AccessControlPolicy body."""
    if not body:
        return from_headers(headers)
    root = read(body, "AccessControlPolicy", _ELEMENTS)
    if value_at(root, "Owner/ID") not in ("", OWNER_ID):
        raise S3Error("AccessDenied", f"An ACL cannot change the owner, which is {OWNER_ID}")
    acl = _to_canned(map(_parse_grant, root.findall("AccessControlList/Grant")))
    if any(map(headers.get, ("x-amz-acl", *_GRANT_HEADERS))) and from_headers(headers) != acl:
        raise S3Error("InvalidRequest", "The ACL in the headers differs from the one in the body")
    return acl


def _parse_grant(item: Element) -> tuple[str, str]:
    grantees = [text for name in ("URI", "ID", "EmailAddress") if (text := value_at(item, f"Grantee/{name}"))]
    if len(grantees) != 1 or value_at(item, "Permission") not in _GRANT_HEADERS.values():
        raise S3Error(
            "MalformedXML", f"A Grant must have one grantee and a Permission: {', '.join(_GRANT_HEADERS.values())}"
        )
    return grantees[0], value_at(item, "Permission")


def to_document(acl: str) -> list[tuple[str, Any]]:
    """Return the children of the AccessControlPolicy element for a canned ACL."""
    grants = [(("Group", [("URI", uri)]), permission) for uri, permission in sorted(PUBLIC_ACLS.get(acl, frozenset()))]
    return [("Owner", OWNER), ("AccessControlList", [
        ("Grant", [(_grantee_tag(kind), fields), ("Permission", permission)])
        for (kind, fields), permission in [*grants, (("CanonicalUser", OWNER), "FULL_CONTROL")]
    ])]


def _grantee_tag(kind: str) -> str:
    return f'Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{kind}"'


def _parse_grantee(text: str) -> str:
    """Return the grantee in `uri="http://…"` or `id="…"`."""
    kind, _, value = text.strip().partition("=")
    return value.strip('"') if kind.lower() in ("uri", "id") else text


def _to_canned(grants: Iterable[tuple[str, str]]) -> str:
    """Return the canned ACL that is equivalent to the grants, ignoring the owner's implicit FULL_CONTROL."""
    public = frozenset(grants) - {(OWNER_ID, "FULL_CONTROL")}
    name = next((name for name, canned in PUBLIC_ACLS.items() if canned == public), "")
    if public and not name:
        raise S3Error("AccessControlListNotSupported")
    return name
