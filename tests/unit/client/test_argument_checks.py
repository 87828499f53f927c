"""Tests that a `Client` argument of the wrong type raises a UsageError that names the argument."""

import inspect
import io
from annotationlib import Format
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from p2pfs import CID, Client, errors
from tests.unit.client.fake_node import FakeNode

VALID_ARGS: dict[str, Any] = {"role": "read", "expires_s": 60.0, "timeout_s": 5.0}
"""Valid values for required arguments. All others get a string."""


def arguments() -> Iterator[tuple[str, str, str]]:
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            for parameter in list(inspect.signature(method, annotation_format=Format.STRING).parameters.values())[1:]:
                if "bool" not in parameter.annotation:  # any value is accepted as a boolean
                    yield name, parameter.name, parameter.annotation


@pytest.mark.trouble
@pytest.mark.parametrize(("method", "name", "hint"), list(arguments()))
def test_wrong_type_error_names_the_argument(method: str, name: str, hint: str) -> None:
    function = getattr(Client, method)
    needed = {
        param.name: VALID_ARGS.get(param.name, "x")
        for param in inspect.signature(function).parameters.values()
        if param.default is param.empty and param.name != "self"
    }
    client = Client("/none.sock")
    for wrong in (object(), io, *([] if "Sequence" in hint or "Iterable" in hint else [["x"]])):
        with pytest.raises(errors.UsageError, match=f"{method}: {name}: expected .*, not {type(wrong).__name__}"):
            function(client, **needed | {name: wrong})


def test_bytes_source_suggests_a_list() -> None:
    with pytest.raises(errors.UsageError) as caught:
        Client("/none.sock").store(b"x")  # type: ignore[arg-type]
    assert str(caught.value) == "store: source: bytes alone is no source; put it into a list"


def test_nan_and_lone_surrogates_are_usage_errors(node: FakeNode) -> None:
    with pytest.raises(errors.UsageError, match="NaN"):
        Client(node.address, timeout_s=float("nan")).status()
    with pytest.raises(errors.UsageError, match="lone surrogate"):
        Client(node.address, passphrase="\ud800").store(io.BytesIO(b"x"), encrypt="passphrase")
    with pytest.raises(errors.UsageError, match="is not a valid path"):
        Client("\ud800.sock")


def test_compatible_types_are_accepted(node: FakeNode, here: Path) -> None:
    cid = node.put(b"content", "f")
    with Client(Path(node.address), timeout_s=Fraction(60)) as client:  # type: ignore[arg-type]
        assert client.stat(Path("f")).cid == client.stat(CID.parse(cid)).cid == CID.parse(cid)
        client.get("f", Path("out"), force=1)  # type: ignore[arg-type]
    assert Path("out").read_bytes() == b"content"
