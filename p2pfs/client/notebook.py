"""Renders responses in notebooks and converts them to JSON."""

from collections.abc import Iterator
from typing import Any
lazy import html

from p2pfs.formats.json_records import encode


def as_json(answer: Any) -> Any:
    """Convert a response, or a stream such as `client.pins()`, to data for `json.dumps` or `pandas.DataFrame`."""
    return encode(list(answer) if isinstance(answer, Iterator) else answer)


def add_notebook_repr(module: dict[str, object]) -> None:
    """Add notebook rendering to a module's named tuples: a table for a single one, text inside lists."""
    for cls in module.values():
        if isinstance(cls, type) and issubclass(cls, tuple) and cls.__module__ == module["__name__"]:
            cls._repr_html_ = as_table  # type: ignore[attr-defined]
            cls._repr_pretty_ = _pretty_print  # type: ignore[attr-defined]


def as_table(response: Any) -> str:
    """Render an HTML table with one row per field. A list of responses becomes a nested table."""
    return _table([f"<th>{_escape(name)}</th><td>{_cell(value)}</td>" for name, value in encode(response).items()])


def _cell(value: Any) -> str:
    if isinstance(value, dict):
        return as_table(value)
    if isinstance(value, list) and value and all(isinstance(one, dict) for one in value):
        head = "".join(f"<th>{_escape(name)}</th>" for name in value[0])
        return _table([head, *("".join(f"<td>{_cell(cell)}</td>" for cell in one.values()) for one in value)])
    if isinstance(value, list):
        return ", ".join(map(_cell, value))
    return "" if value is None else _escape(str(value))


def _escape(text: str) -> str:
    return html.escape(text)


def _table(rows: list[str]) -> str:
    return f"<table>{''.join(f'<tr>{row}</tr>' for row in rows)}</table>"


def _pretty_print(response: Any, printer: Any, cycle: bool) -> None:
    """Pretty-print for IPython: like `repr`, but with line breaks and CIDs as text."""
    with printer.group(4, f"{type(response).__name__}(", ")"):
        for number, (name, value) in enumerate(response._asdict().items()):
            if number:
                printer.text(",")
                printer.breakable()
            printer.text(f"{name}=")
            printer.pretty(encode(value) if type(encode(value)) is str else value)
