"""Installs npm packages for a test."""

import subprocess
from pathlib import Path

import pytest

TIMEOUT_S = 280.0


def fetch(*command: str, cwd: Path) -> None:
    """Run an npm or pip install. Skip the test if the registry is unavailable or too slow."""
    try:
        done = subprocess.run(command, cwd=cwd, capture_output=True, check=False, timeout=TIMEOUT_S)
    except (FileNotFoundError, subprocess.TimeoutExpired) as error:
        pytest.skip(str(error))
    if done.returncode:
        pytest.skip(f"{command[0]} gives nothing: {done.stderr.decode(errors='replace')[-300:]}")


def install(folder: Path, *packages: str) -> None:
    """Install packages from npm's configured registry."""
    (folder / "package.json").write_text("{}")
    fetch("npm", "install", "--no-audit", "--no-fund", *packages, cwd=folder)
