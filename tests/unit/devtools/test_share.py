"""Checks the man pages and shell completion scripts that are installed."""

import shutil
import subprocess

import pytest

from devtools import man_pages, write_share
from p2pfs.cli.commands import completion


def test_generated_files_are_current() -> None:
    for name in man_pages.PAGES:
        assert write_share.is_current(name), f"{name}: run `make reference`"
    for name, shell in write_share.COMPLETION.items():
        assert (write_share.FOLDER / name).read_text() == completion.script(shell), f"{name}: run `make reference`"


@pytest.mark.skipif(shutil.which("mandoc") is None, reason="mandoc is not installed")
@pytest.mark.parametrize("name", man_pages.PAGES)
def test_man_page_passes_lint(name: str) -> None:
    done = subprocess.run(
        ["mandoc", "-T", "lint"], input=man_pages.head(name) + man_pages.body(name), capture_output=True, text=True,
        timeout=20, check=False,
    )
    assert (done.returncode, done.stdout) == (0, "")
