"""The names offered for shell completion must fit in one response."""

import pytest

from p2pfs.catalog.pins import MAX_NAME_BYTES
from p2pfs.pins.list_pins import truncate_names
from p2pfs.protocol import wire


@pytest.mark.parametrize("char", ["a", "\x01", "\u00e4", "\U0001f600", "\udcff"])
def test_names_of_any_length_fit_and_the_last_is_among_them(char: str) -> None:
    longest = MAX_NAME_BYTES // len(char.encode("utf-8", "surrogatepass")) - 4
    names = [f"{number:04}{char * longest}" for number in range(1001)]
    page = truncate_names(names)
    assert len(wire.dump_json({"names": page, "next": None})) <= wire.MAX_MESSAGE
    assert len(page) > 100 and page[:-1] == names[: len(page) - 1] and page[-1] == names[-1]
    assert truncate_names([]) == []
    assert truncate_names(["a", "b"]) == ["a", "b"]
