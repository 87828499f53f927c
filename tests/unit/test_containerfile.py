"""Tests that a node accepts the environment that conf/Containerfile sets."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from p2pfs.config import load
from p2pfs.setup import s3_quickstart

TEXT = (Path(__file__).parents[2] / "conf/Containerfile").read_text()


def test_node_accepts_container_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given = re.findall(r"(P2PFS_\w+)=(\S+)", "\n".join(re.findall("(?m)^ENV .*", TEXT)))
    assert given
    for name, value in given:
        monkeypatch.setenv(name, value)
    config = load(s3_quickstart.ensure_node(str(tmp_path), []), [])
    assert config.s3.listen == "0.0.0.0:4881"
