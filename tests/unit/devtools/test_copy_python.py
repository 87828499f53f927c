"""Checks that the libraries in the package and the image come with their licences."""

import re
from pathlib import Path

import pytest

from devtools.copy_python import LICENSES, copy_licenses


def test_copied_libraries_get_their_licences(tmp_path: Path) -> None:
    names = "libssl.so.3", "libcrypto.so.3", "libz.so.1", "libsqlite3.so.0"
    copy_licenses(map(Path, names), tmp_path)
    assert {it.name for it in tmp_path.iterdir()} == {"openssl.txt", "libz.txt"}
    assert "Jean-loup Gailly" in (tmp_path / "libz.txt").read_text()


def test_library_without_a_licence_stops_the_build(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="brings libreadline along"):
        copy_licenses([Path("libreadline.so.8")], tmp_path)


def test_package_lists_the_libraries_that_have_a_text(tmp_path: Path) -> None:
    table = (LICENSES.parent / "debian/copyright").read_text().replace("libicu*", "libicuuc")
    copy_licenses(map(Path, re.findall(r"(?<= )lib[\w+]+(?=,|  )", table)), tmp_path)
    assert {it.name for it in tmp_path.iterdir()} == {it.name for it in LICENSES.iterdir()}
