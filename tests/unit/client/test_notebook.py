"""Tests how responses are displayed in a notebook: as a table, as text and as JSON."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from p2pfs.client.notebook import add_notebook_repr, as_json
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import Repinned, Restored

TEXT = "bafkreibxtagdhfi542yoiugdoansdg7652jqkrdql5rxzuivrnrye65tsa"
RESTORED = Restored(CID.parse(TEXT), "<b>")


class LocalResponse(Restored):
    """A subclass local to this module, so that patching it affects no other test."""


class Printer:
    """A stand-in for the printer that IPython passes to `_repr_pretty_`. It never breaks lines."""

    def __init__(self) -> None:
        self.seen = ""

    @contextlib.contextmanager
    def group(self, indent: int, begin: str, end: str) -> Iterator[None]:
        self.seen += begin
        yield
        self.seen += end

    def text(self, text: str) -> None:
        self.seen += text

    def breakable(self) -> None:
        self.seen += " "

    def pretty(self, value: Any) -> None:
        self.seen += repr(value)


def test_html_and_pretty_repr() -> None:
    add_notebook_repr(globals())
    shown: Any = LocalResponse(*RESTORED)
    assert shown._repr_html_() == (
        f"<table><tr><th>cid</th><td>{TEXT}</td></tr><tr><th>name</th><td>&lt;b&gt;</td></tr>"
        "<tr><th>was_removed</th><td>True</td></tr></table>"
    )
    printer = Printer()
    shown._repr_pretty_(printer, False)
    assert printer.seen == f"LocalResponse(cid='{TEXT}', name='<b>', was_removed=True)"


def test_answers_become_json() -> None:
    row = {"cid": TEXT, "name": "<b>", "was_removed": True}
    assert json.loads(json.dumps(as_json(iter([RESTORED])))) == [row]
    assert as_json(Repinned([RESTORED])) == {"restored": [row]}


def test_the_library_gives_its_results_a_table():
    code = "from p2pfs import Client; Client; from p2pfs.admin.status_verbs import Status; Status._repr_html_"
    subprocess.run([sys.executable, "-c", code], check=True)
