"""Routes an S3 request to its operation, and rejects inputs that the operation does not accept.

A write is rejected for any query parameter, `x-amz-` header or precondition that `operations` lists neither as taken
nor as ignored, so that an operation or option that Amazon adds later cannot be mistaken for PutObject or DeleteObject.
A read is rejected only if it would return the wrong resource, since browsers and caches add their own parameters.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping

from p2pfs.gateway.s3.addressing import VIRTUAL_HOST_HINT, S3Address
from p2pfs.gateway.s3.handlers.copy_object import SOURCE
from p2pfs.gateway.s3.operations import BUCKET, OBJECT, OPERATIONS, SERVICE, Operation, ignored_inputs
from p2pfs.s3_formats.checksums import COMPOSITE, FULL_OBJECT, TYPE
from p2pfs.s3_formats.error_codes import S3Error

NOT_IMPLEMENTED = frozenset((
    "abac", "analytics", "annotation", "default-storage-class", "intelligent-tiering", "inventory",
    "max-directory-buckets", "metadataConfiguration", "metadataTable", "metrics", "part", "restore", "select",
    "session", "torrent",
))
"""Parameters that select Amazon S3 operations that are not implemented here. Only reads need this list."""
SUBRESOURCES = NOT_IMPLEMENTED | {operation.subresource for operation in OPERATIONS if operation.subresource}
COMMON_INPUTS = frozenset(("?x-id", "x-amz-content-sha256", "x-amz-date", "x-amz-expected-bucket-owner"))
"""Inputs that are checked for every operation."""
_GUARDED_PREFIXES = ("x-amz-", "if-match", "if-none-match", "if-unmodified-since", "content-range")
"""Prefixes of the headers that change what a write means."""
_READ_METHODS = ("GET", "HEAD")
_ROUTES = {(it.method, it.target, it.subresource, SOURCE in it.inputs): it for it in OPERATIONS}
_OBJECT_SUBRESOURCES = frozenset(it.subresource for it in OPERATIONS if it.target == OBJECT)
_TARGETS = {it.name: it.target for it in OPERATIONS}


def find_operation(method: str, address: S3Address, query: Mapping[str, str], headers: Mapping[str, str]) -> Operation:
    """Return the request's operation. Raises S3Error NotImplemented, MethodNotAllowed or InvalidRequest."""
    target = OBJECT if address.key else BUCKET if address.bucket else SERVICE
    # A preflight has the query of the request that it asks about.
    selectors = sorted(SUBRESOURCES.intersection(query)) if query and method != "OPTIONS" else []
    if selectors and target == OBJECT and method in _READ_METHODS:  # `?session=abc` is a page's own parameter
        selectors = [name for name in selectors if name in _OBJECT_SUBRESOURCES or not query[name]]
    if missing := NOT_IMPLEMENTED.intersection(selectors):
        raise S3Error("NotImplemented", f"?{min(missing)} is not implemented")
    if len(selectors) > 1:
        raise S3Error("InvalidRequest", f"?{selectors[0]} and ?{selectors[1]} select different operations")
    if _TARGETS.get(query.get("x-id", ""), target) != target or (target == SERVICE and "list-type" in query):
        raise S3Error("InvalidRequest", f"The path lacks the bucket of this operation. {VIRTUAL_HOST_HINT}")
    route = method, target, selectors[0] if selectors else ""
    operation = (SOURCE in headers and _ROUTES.get((*route, True))) or _ROUTES.get((*route, False))
    if operation is not None:
        return operation
    if selectors:
        raise S3Error("NotImplemented", f"{method} ?{selectors[0]} is not implemented for the {target}")
    raise S3Error("MethodNotAllowed", Method=method, ResourceType=target.upper())


def check_inputs(operation: Operation, query: Mapping[str, str], headers: Mapping[str, str]) -> None:
    """Raises S3Error NotImplemented or InvalidArgument for an input that must not be ignored."""
    if operation.method == "OPTIONS":
        return
    if operation.method in _READ_METHODS:
        if operation.target != OBJECT:  # a parameter without a value is a subresource
            _check_names(operation, tuple(f"?{name}" for name, value in query.items() if not value))
        return
    _check_names(
        operation, (*(f"?{name}" for name in query), *(it for it in headers if it.startswith(_GUARDED_PREFIXES)))
    )
    if operation.target == OBJECT and (named := query.get("x-id", operation.name)) != operation.name:
        # Without its upload ID or source, an abort would delete the object, and a copy would empty it.
        raise S3Error("InvalidArgument", f"x-id names {named[:80]}, but the other inputs are those of "
                                         f"{operation.name}; nothing was changed", ArgumentName="x-id")
    if query.get("versionId") == "":
        raise S3Error("InvalidArgument", "Version id cannot be the empty string", ArgumentName="versionId")
    if headers.get("if-match") == "":
        raise S3Error("InvalidArgument", "If-Match cannot be empty", ArgumentName="If-Match")
    if headers.get(TYPE, FULL_OBJECT).upper() not in (FULL_OBJECT, COMPOSITE):
        raise S3Error("InvalidRequest", f"{TYPE} must be {FULL_OBJECT} or {COMPOSITE}")


@functools.lru_cache(256)  # a client sends the same names with each request
def _check_names(operation: Operation, names: tuple[str, ...]) -> None:
    known = {*operation.inputs, *COMMON_INPUTS, *ignored_inputs(operation), f"?{operation.subresource}"}
    prefixes = tuple(name[:-1] for name in known if name.endswith("*"))
    for name in names:
        if name not in known and not name.startswith(prefixes):
            hint = f" {VIRTUAL_HOST_HINT}" if operation.name == "CreateBucket" else ""
            raise S3Error("NotImplemented", f"{operation.name} with {name} is not implemented; nothing was changed."
                          + hint, Header=name)
