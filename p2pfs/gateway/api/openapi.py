"""Renders the route table as an OpenAPI 3.1 document and as a self-contained HTML page."""

import ast
import functools
import html
import inspect
import json
import sys
import typing
from http import HTTPStatus
from typing import Any

from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.api.route_types import REST_PLACEHOLDERS, Parameter, Route, StreamedRows
from p2pfs.protocol.rights import ROLES, Right

CSP = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'; base-uri 'none'"
BINARY = {"type": "string", "format": "binary"}
ERROR = {
    "type": "object", "required": ["error", "message"],
    "properties": {
        "error": {"type": "string", "description": "an error token (p2pfs-cli manual protocol, section 8)"},
        "message": {"type": "string", "description": "the cause and, where known, the remedy"},
    },
}
PLACEHOLDERS = {"name": "a pin's name", "ref": "a pin's name; to find it also CID, CID/path, sha256:HEX"}
PAGE_TEMPLATE = """\
<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>p2pfs: API</title>
<style>body{{font:16px/1.5 system-ui,sans-serif;max-width:70rem;margin:2rem auto;padding:0 1rem}}
table{{border-collapse:collapse}}
td,th{{border-bottom:1px solid #8886;padding:.3rem .6rem;text-align:left;vertical-align:top}}
@media(prefers-color-scheme:dark){{body{{background:#111;color:#ddd}}}}</style>
<h1>p2pfs: API</h1>
<p>Send <code>Authorization: Bearer TOKEN</code>; <code>p2pfs-cli token --role=store</code> prints a token. A name or
REF in a path may have slashes; other characters are percent-encoded. Errors are JSON:
<code>{{"error": WORD, "message": TEXT}}</code>.
<a href="openapi.json">openapi.json</a> has all schemas.
<table><tr><th>request<th>role<th>what it does{rows}</table></html>
"""

PRIMITIVES: dict[type, dict[str, object]] = {
    str: {"type": "string"}, int: {"type": "integer"}, float: {"type": "number"}, bool: {"type": "boolean"},
    CID: {"type": "string", "description": "a CID"},
}


def role_for(required: Right) -> str:
    """Return the least privileged role that has these rights."""
    return next(name for name, rights in ROLES.items() if required in rights)


@functools.cache
def page(routes: tuple[Route, ...]) -> tuple[str, str]:
    """Return the HTML reference page and its content type."""
    rows = "".join(
        f"\n<tr><td><code>{route.method} /api/v1/{html.escape(route.path)}</code><td>{role_for(route.required)}"
        f"<td>{html.escape(route.summary)}" + "".join(
            f"<br><code>{html.escape(name)}</code> {html.escape(text)}" for name, text in options(route)
        )
        for route in routes
    )
    return PAGE_TEMPLATE.format(rows=rows), "text/html; charset=utf-8"


def options(route: Route) -> list[tuple[str, str]]:
    """Return the route's query parameters and headers, each with its description."""
    return [
        *((f"?{it.name}=", it.summary + "; required" * it.is_required) for it in route.parameters),
        *((f"{a}:", b) for a, b in route.headers),
    ]


@functools.cache
def openapi(routes: tuple[Route, ...]) -> tuple[str, str]:
    """Return the OpenAPI document and its content type."""
    components: dict[str, object] = {"Error": ERROR}
    paths: dict[str, dict[str, object]] = {}
    for route in routes:
        paths.setdefault(f"/{route.path}", {})[route.method.lower()] = _operation(route, components)
    return json.dumps({
        "openapi": "3.1.0",
        "info": {"title": "p2pfs", "version": "1", "description": "A content-addressed file store."},
        "servers": [{"url": "/api/v1"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "p2pfs-cli token"}},
        },
    }, indent=1), "application/json"


def _operation(route: Route, components: dict[str, object]) -> dict[str, object]:
    path_params = [{
        "name": route.placeholder, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1},
        "description": PLACEHOLDERS.get(route.placeholder, f"the {route.placeholder}"),
    }] if route.placeholder else []
    error = {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}}
    unsatisfiable = {"description": "no byte is in the range", "content": error | {"text/plain": {}}}
    operation: dict[str, object] = {
        "operationId": _operation_id(route), "summary": route.summary,
        "description": f"Requires the role {role_for(route.required)} or higher.",
        "parameters": [*path_params, *map(_parameter, route.parameters), *(
            {"name": name, "in": "header", "schema": {"type": "string"}, "description": text}
            for name, text in route.headers
        )],
        "responses": {
            **{
                str(status): {"description": HTTPStatus(status).phrase, "content": _content(route.returns, components)}
                for status in (route.status, *route.other_statuses)
            },
            **({"416": unsatisfiable} if HTTPStatus.PARTIAL_CONTENT in route.other_statuses else {}),
            "default": {"description": "not done", "content": error},
        },
    }
    if route.body_types:
        # The body is optional, because HTTP does not distinguish an empty file from no body.
        operation["requestBody"] = {"content": {kind: {"schema": BINARY} for kind in route.body_types}}
    if route.json_body is not None:
        body = _schema(route.json_body, components, is_request=True)
        # No body counts as an empty object.
        is_required = len(route.json_body._field_defaults) < len(route.json_body._fields)
        operation["requestBody"] = {"required": is_required, "content": {"application/json": {"schema": body}}}
    return operation


def _operation_id(route: Route) -> str:
    words = (word.strip("{}") for word in route.path.split("/") if word not in REST_PLACEHOLDERS)
    return "_".join((route.method.lower(), *words))


def _parameter(param: Parameter) -> dict[str, object]:
    spec: dict[str, object] = {"type": {str: "string", int: "integer", bool: "boolean"}[param.kind]}
    if param.kind is int:
        spec |= {"minimum": param.minimum} | ({} if param.maximum is None else {"maximum": param.maximum})
    if param.pattern is not None:
        spec["pattern"] = f"^({param.pattern})$"
    if param.choices:
        spec["enum"] = list(param.choices)
    if param.is_required:
        spec["minLength"] = 1
    return {
        "name": param.name, "in": "query", "required": param.is_required, "schema": spec, "description": param.summary,
    }


def _content(returns: Any, components: dict[str, object]) -> dict[str, object]:
    if isinstance(returns, str):
        return {returns: {"schema": BINARY}}
    if not isinstance(returns, StreamedRows):
        return {"application/json": {"schema": _schema(returns, components)}}
    rows = {"type": "array", "items": _schema(returns.row_type, components)}
    if returns.summary_type is None:
        return {"application/json": {"schema": rows}}
    with_rows = {"type": "object", "required": [returns.rows_key], "properties": {returns.rows_key: rows}}
    return {"application/json": {"schema": {"allOf": [with_rows, _schema(returns.summary_type, components)]}}}


def _schema(hint: Any, components: dict[str, object], is_request: bool = False) -> dict[str, object]:
    """Return the schema of a type. Schemas of named tuples are added to `components` by class name and referenced.

    A request may omit the fields that have a default, and may have no unknown ones.
    """
    if hint in PRIMITIVES:
        return PRIMITIVES[hint] | ({"minimum": 0} if is_request and hint is int else {})
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Literal:
        return {"type": "string", "enum": list(inner)}
    if origin is list or (origin is tuple and inner[1:] == (...,)):
        return {"type": "array", "items": _schema(inner[0], components, is_request)}
    if origin is dict:
        return {"type": "object", "additionalProperties": _schema(inner[1], components, is_request)}
    if origin is typing.Union:
        return {"anyOf": [_schema(inner[0], components, is_request), {"type": "null"}]}
    name = hint.__name__ + ("Input" if is_request else "")
    if name not in components:
        components[name] = {}  # placeholder that stops recursive types
        docs = _field_docs(hint.__module__).get(hint.__name__, {})
        fields = {field: _schema(kind, components, is_request) for field, kind in typing.get_type_hints(hint).items()}
        components[name] = {
            "type": "object", "description": inspect.cleandoc(hint.__doc__ or ""),
            "required": [field for field in fields if not (is_request and field in hint._field_defaults)],
            "properties": {
                field: sub | {"description": docs[field]} if field in docs else sub for field, sub in fields.items()
            },
            **({"additionalProperties": False} if is_request else {}),
        }
    return {"$ref": f"#/components/schemas/{name}"}


@functools.cache
def _field_docs(module: str) -> dict[str, dict[str, str]]:
    """Return the field docstrings in a module's source, by class name and field name."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except OSError:  # installed without its source
        return {}
    return {
        cls.name: {
            field.target.id: inspect.cleandoc(text.value.value)
            for field, text in zip(cls.body, cls.body[1:], strict=False)
            if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name) and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant) and isinstance(text.value.value, str)
        }
        for cls in tree.body if isinstance(cls, ast.ClassDef)
    }
