"""Builds arguments for many requests from one curl, whose `--parallel` runs 50 at a time by default."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

MANY = ("--parallel", "--no-progress-meter", "--fail-early", "--fail")


def uploads(config: Path, files: Iterable[Path], url: str) -> list[str]:
    """Return curl arguments that upload each file below a URL. The long list is written to the file `config`."""
    config.write_text("".join(f'upload-file = "{file}"\nurl = "{url}/{file.name}"\n' for file in files))
    return [*MANY, "--config", str(config)]


def downloads(config: Path, names: Iterable[str], url: str, target: Path) -> list[str]:
    """Create the directory `target`, and return curl arguments that download each name below a URL into it."""
    target.mkdir()
    config.write_text("".join(f'output = "{target / name}"\nurl = "{url}/{name}"\n' for name in names))
    return [*MANY, "--config", str(config)]
