"""docs/SCRIPTING.md has a line for each method of `Client` that later releases must keep."""

import re
from pathlib import Path

from p2pfs import Client
from tests.doc_pages import section

SURFACE = Path(__file__).parents[2] / "released/surface.txt"


def test_the_manual_lists_each_promised_method_once() -> None:
    listed = re.findall(r"(?m)^(\w+)  +\S", section("SCRIPTING.md", "Find a method"))
    (promised,) = re.findall(r"(?m)^Client : (.*)", SURFACE.read_text())
    assert sorted(listed) == sorted(promised.split()) == [it for it in dir(Client) if not it.startswith("_")]
