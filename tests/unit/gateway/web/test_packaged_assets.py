"""Tests that a built package includes the dashboard's static files."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2pfs.gateway.web.console_pages import CONTENT_TYPES, FOLDER

ROOT = Path(__file__).parents[4]


@pytest.mark.trouble
def test_an_installed_copy_has_the_pages(tmp_path: Path) -> None:
    command = [sys.executable, "setup.py", "-q", "build_py", "--build-lib", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True, timeout=120)
    installed = files_in(tmp_path / "p2pfs/gateway/web/pages")
    assert installed == files_in(FOLDER) and {path.suffix for path in installed} >= set(CONTENT_TYPES)


def files_in(folder: Path) -> set[Path]:
    return {path.relative_to(folder) for path in folder.rglob("*") if path.is_file()}
