"""Smoke tests of the scaling rows that write a node's files themselves, and so must follow its formats."""

import pytest

from devtools.scale.__main__ import ROWS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("name", ["idle", "loss", "audit", "node", "objects", "folders", "lifecycle", "packs"])
def test_row_reports_figures(name, tmp_path):
    _, measure = ROWS[name]
    assert list(measure(tmp_path / name, 10_000))
