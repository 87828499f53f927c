"""Installs the competitors: PyPI and conda-forge packages into their own environments, Debian packages only as root."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from devtools.competitors.base import ENVIRONMENTS, Competitor, conda_command

POLICY = Path("/usr/sbin/policy-rc.d")


def install(peers: Iterable[type[Competitor]]) -> None:
    """Install the packages that the competitors need. Those already installed are left alone."""
    peers = list(peers)
    for package in [peer.pypi for peer in peers if peer.pypi]:
        folder = ENVIRONMENTS / package
        subprocess.run([sys.executable, "-m", "venv", str(folder)], check=True)
        subprocess.run([str(folder / "bin" / "pip"), "install", "--quiet", "--disable-pip-version-check", package],
                       check=True)
    for command in [conda_command(peer.conda) for peer in peers if peer.conda]:
        if shutil.which(command[0]):
            subprocess.run(command, check=True)
        else:
            print(f"no {command[0]}: {' '.join(command)}")
    packages = sorted({word for peer in peers for word in peer.debian.split()})
    if not packages:
        return
    if os.geteuid():
        print(f"not root: apt-get install --no-install-recommends {' '.join(packages)}")
        return
    with _no_services():
        subprocess.run(["apt-get", "update", "--quiet=2"], check=True)
        subprocess.run(["apt-get", "install", "--quiet=2", "--yes", "--no-install-recommends", *packages], check=True,
                       env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})


@contextlib.contextmanager
def _no_services() -> Iterator[None]:
    """Prevent packages from starting daemons during the block, with an invoke-rc.d policy that returns 101."""
    if POLICY.exists():
        yield  # the machine has its own policy, as containers do
        return
    POLICY.write_text("#!/bin/sh\nexit 101\n")
    POLICY.chmod(0o755)
    try:
        yield
    finally:
        POLICY.unlink()
