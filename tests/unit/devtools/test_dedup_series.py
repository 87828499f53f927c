"""Tests that the generated series of `make bench-dedup` are deterministic and contain the documented edits."""

import itertools
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from devtools.dedup import series

SIZE = 5 * series.MIB
GENERATORS = {"machine": partial(series.machine, size=SIZE), "dump": partial(series.dump, rows=2000)}


def versions(name: str, folder: Path, seed: int) -> Iterator[bytes]:
    folder.mkdir()
    for path in GENERATORS[name](folder, random.Random(seed)):
        yield path.read_bytes()
        assert list(folder.iterdir()) == [path]  # only one exists at a time, since they are large


@pytest.mark.trouble
@pytest.mark.parametrize("name", GENERATORS)
def test_a_seed_gives_the_same_versions_and_each_differs_from_the_one_before(name: str, tmp_path: Path) -> None:
    generated = list(versions(name, tmp_path / "a", 1))
    assert generated == list(versions(name, tmp_path / "b", 1))
    assert generated != list(versions(name, tmp_path / "c", 2))
    assert len(generated) == len(set(generated)) == series.VERSIONS


@pytest.mark.trouble
def test_pages_of_a_machine_change_in_place_and_rows_of_a_dump_stay_whole(tmp_path: Path) -> None:
    assert {len(content) for content in versions("machine", tmp_path / "a", 1)} == {SIZE}
    rows = [content.splitlines(keepends=True) for content in versions("dump", tmp_path / "b", 1)]
    assert all(row.endswith(b"');\n") and row.count(b"INSERT") == 1 for content in rows for row in content[1:])
    assert all(len(after) > len(before) for before, after in itertools.pairwise(rows))
