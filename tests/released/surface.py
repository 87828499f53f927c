"""Describes what the user docs promise to programs, as the lines of surface.txt.

    NAME = WORDS    must not change
    NAME : WORDS    may gain words

`make reference` records additions, which must then be kept, and refuses breaking changes. Correcting a wrong result is
not a breaking change: edit its line by hand.
"""

import functools
import inspect
import re
import sys
import typing
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import p2pfs
from p2pfs import client, daemon, errors, metrics
from p2pfs.cli import usage
from p2pfs.cli.commands import top_state
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.config import ALL_OPTIONS
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway import router
from p2pfs.gateway.api.dispatch import ROUTES
from p2pfs.gateway.s3.operations import OPERATIONS

RECORDED = Path(__file__).with_name("surface.txt")


def surface() -> list[str]:
    """Return all lines for this tree."""
    return [line.strip() for line in (*python(), *results(), *commands(), *tables(), *routes())]


def tables() -> Iterator[str]:
    """Yield the lines for options and metrics."""
    for row in ALL_OPTIONS.values():
        yield f"option {row.name} = {row.default if isinstance(row.default, str) else row.default.shown}"
    for metric in metrics.table():
        yield f"metric {metric.name} = {' '.join([metric.type, *metric.labels])}"


def routes() -> Iterator[str]:
    """Yield the HTTP paths, the API routes with status, right and parameters, and the S3 operations with their rights.
    """
    yield f"http paths : {' '.join(mount.path for mount in router.MOUNTS)}"
    for route in ROUTES:
        name = f"http {route.method} /api/v1/{route.path}"
        yield f"{name} = {route.status} for {route.required.name}"
        if route.parameters:
            yield f"{name} : {' '.join(parameter.name for parameter in route.parameters)}"
    subresources: dict[str, dict[str, None]] = {}
    for operation in OPERATIONS:
        needs = None if operation.name == "PostObject" else operation.right.name  # a form carries its own signature
        name = f"s3 {operation.method} {operation.target} for {needs or 'anybody'}"
        subresources.setdefault(name, {})[operation.subresource or "-"] = None
    yield from (f"{name} : {' '.join(items)}" for name, items in subresources.items())


def python() -> Iterator[str]:
    """Yield the lines for the Python API: exports, signatures and errors."""
    yield f"p2pfs : {' '.join(sorted(p2pfs.__all__))}"
    yield f"p2pfs.client : {client.as_json.__name__}"
    yield from arguments("Client", client.Client)
    for label, kind in {"Client": client.Client, "ResponseStream": ResponseStream, "CID": CID}.items():
        names = [name for name in dir(kind) if not name.startswith("_") and not hasattr(tuple, name)]
        yield f"{label} : {' '.join(names)}"
        for name in filter(lambda name: inspect.isroutine(getattr(kind, name)), names):
            yield from arguments(f"{label}.{name}", getattr(kind, name))
    for name, error in vars(errors).items():
        if inspect.isclass(error) and issubclass(error, errors.P2pfsError):
            parents = [parent.__name__ for parent in error.__mro__[1:-3]]
            yield f"error {name} = {' '.join([str(error.exit_code), error.token, *parents])}"


def results() -> Iterator[str]:
    """Yield the fields of each method's result and of the arguments of its callbacks. They are also those of `--json`.
    """
    yield f"result top : {' '.join(fields(top_state.Snapshot))}"
    for name, method in inspect.getmembers(client.Client, inspect.isfunction):
        if not name.startswith("_"):
            for role, kind in typing.get_type_hints(method).items():
                if found := dict.fromkeys(fields(kind)):
                    yield f"result Client.{name} {role} : {' '.join(found)}"


def fields(kind: Any) -> Iterator[str]:
    """Yield the fields of the records in a type, the nested ones as `outer.inner`."""
    for argument in kind if isinstance(kind, list) else typing.get_args(kind):
        yield from fields(argument)
    if hasattr(kind, "_fields") and kind is not CID:
        for name, inner in typing.get_type_hints(kind).items():
            yield name
            yield from (f"{name}.{field}" for field in fields(inner))


@functools.cache
def arguments(name: str, function: Callable[..., object]) -> Iterator[str]:
    """Yield a line for the required and positional parameters, and one for the optional keyword-only parameters."""
    positional: list[str] = []
    named: list[str] = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.name == "self":
            continue
        text = parameter.name if parameter.default is parameter.empty else f"{parameter.name}={parameter.default!r}"
        (
            named
            if parameter.kind is parameter.KEYWORD_ONLY and parameter.default is not parameter.empty
            else positional
        ).append(text)
    yield f"{name}() = {' '.join(positional)}"
    if named:
        yield f"{name}() : {' '.join(named)}"


def commands() -> Iterator[str]:
    """Yield the lines for commands with their arguments, options, and environment variables."""
    for program, text in {"p2pfs-cli": usage.USAGE, "p2pfs-node": daemon.USAGE}.items():
        usages = text.partition("\nUsage:\n")[2].partition("\n\n")[0].replace("[options] ", "")
        for pattern in re.split(rf"^  {program} ", usages, flags=re.MULTILINE)[1:]:
            first, *words = re.findall(r"\[[A-Z]+\]|[^\s\[\]()|]+", pattern)
            yield f"{program} {first} : {' '.join(words)}"
        options = re.findall(r"^  (-\S.*?)(?:  |$)", text, flags=re.MULTILINE)
        yield f"{program} options : {' '.join(option.replace(' ', '/') for option in options)}"
        yield f"{program} environment : {' '.join(sorted(set(re.findall('P2PFS_[A-Z0-9_]+', text))))}"


def breaking_changes(before: Iterable[str], now: Iterable[str]) -> Iterator[str]:
    """Yield the changes from `before` to `now` that would break existing programs."""
    current: dict[str, str] = {}
    for line in now:
        name, words = split(line)
        current[name] = f"{current.get(name, '')} {words}".strip()
    for line in before:
        name, words = split(line)
        if name not in current:
            yield f"{name[:-2]} is gone"
        elif name.endswith("="):
            if words != current[name]:
                yield f"{name[:-2]} was ({words}), is ({current[name]})"
        elif lost := [word for word in words.split() if {word, f"{word}..."}.isdisjoint(current[name].split())]:
            yield f"{name[:-2]} has no {' '.join(lost)} any more"


def split(line: str) -> tuple[str, str]:
    """Split a line into its name, including the sign, and its words."""
    match = re.fullmatch(r"(.+? [=:])(?: (.*))?", line)
    assert match, line
    return match[1], match[2] or ""


def main() -> None:
    """Record the additions, or exit if there is a breaking change."""
    now = surface()
    if lost := list(breaking_changes(RECORDED.read_text().splitlines(), now)):
        sys.exit("\n".join(["this breaks programs of others:", *lost]))
    RECORDED.write_text("\n".join(now) + "\n")


if __name__ == "__main__":
    main()
