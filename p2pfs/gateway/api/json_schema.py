"""Generates JSON Schema for the named tuples of requests and responses, using field docstrings as descriptions."""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import types
import typing
from typing import Any

from p2pfs.core.ipld.cid import CID

PRIMITIVES: dict[Any, dict[str, Any]] = {
    str: {"type": "string"}, int: {"type": "integer"}, float: {"type": "number"}, bool: {"type": "boolean"},
    CID: {"type": "string", "description": "a CID"},
}


def schema(hint: Any, components: dict[str, Any], is_request: bool = False) -> dict[str, Any]:
    """Return the schema of a type. Schemas of named tuples are added to `components` by class name and referenced.

    A request may omit the fields that have a default, and may have no unknown ones.
    """
    if hint in PRIMITIVES:
        return PRIMITIVES[hint] | ({"minimum": 0} if is_request and hint is int else {})
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Literal:
        return {"type": "string", "enum": list(inner)}
    if origin is list or (origin is tuple and inner[1:] == (...,)):
        return {"type": "array", "items": schema(inner[0], components, is_request)}
    if origin is dict:
        return {"type": "object", "additionalProperties": schema(inner[1], components, is_request)}
    if origin in (types.UnionType, typing.Union):
        return {"anyOf": [schema(inner[0], components, is_request), {"type": "null"}]}
    name = hint.__name__ + ("Input" if is_request else "")
    if name not in components:
        components[name] = {}  # placeholder that stops recursive types
        docs = _field_docs(hint)
        fields = {field: schema(kind, components, is_request) for field, kind in typing.get_type_hints(hint).items()}
        components[name] = {
            "type": "object", "description": inspect.cleandoc(hint.__doc__ or ""),
            "required": [field for field in fields if not (is_request and field in hint._field_defaults)],
            "properties": {field: with_description(sub, docs.get(field)) for field, sub in fields.items()},
            **({"additionalProperties": False} if is_request else {}),
        }
    return {"$ref": f"#/components/schemas/{name}"}


def with_description(base: dict[str, Any], description: str | None) -> dict[str, Any]:
    """Return the schema with `description` as its description, if given."""
    return base if description is None else {**base, "description": description}


def _field_docs(record_type: type) -> dict[str, str]:
    """Return the docstring of each field, including inherited fields."""
    docs: dict[str, str] = {}
    for cls in reversed(record_type.__mro__):
        if cls.__module__.startswith("p2pfs."):
            docs |= _module_field_docs(cls.__module__).get(cls.__name__, {})
    return docs


@functools.cache
def _module_field_docs(module: str) -> dict[str, dict[str, str]]:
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
