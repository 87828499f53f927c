"""Tests that the table of `ls` fits the terminal, whatever characters the names contain."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from p2pfs.cli.commands.ls import SAMPLE_ROWS, fit_width, table
from p2pfs.client.answers import Listed
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import Entry

ROOT = CID.parse("bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku")


@given(st.text(st.sampled_from("ab/\u65e5\u672c\u00e9\U0001f468\u0301."), max_size=60), st.integers(10, 50))
def test_a_name_takes_exactly_its_column(name: str, width: int) -> None:
    shown = fit_width(name, width)
    assert cell_len(shown) == width
    if cell_len(name) <= width:
        assert shown.rstrip(" ") == name.rstrip(" ")


@pytest.mark.parametrize("columns", [80, 132])
def test_lines_fit_and_columns_align(columns: int) -> None:
    names = ["a", "\u65e5\u672c\u8a9e" * 20, "folder/" * 20 + "end", "\x1b[31m\nred", ""]
    rows = [Listed(ROOT, name, 10 ** number, 1_700_000_000, number) for number, name in enumerate(names)]
    lines = list(table(iter(rows), columns))
    assert {cell_len(line) for line in lines} == {columns}
    assert "end (+1 older)  " in lines[2] and "\x1b" not in lines[3] and "(no name) (+3 older)" in lines[4]


def test_long_listing_is_streamed() -> None:
    read = []

    def rows() -> object:
        for number in range(10 * SAMPLE_ROWS):
            read.append(number)
            yield Entry(str(number), ROOT, "file", number)

    next(table(rows(), 80))  # type: ignore[arg-type]
    assert len(read) == SAMPLE_ROWS
