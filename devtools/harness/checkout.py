"""Extracts the source tree of a released commit from this repository's history."""

import os
import subprocess
from pathlib import Path

from devtools.harness.cluster import ROOT

VERSION_0_8, VERSION_0_9, VERSION_0_10 = "10adf7f", "fb999b7c", "a940b201"
LAST_RELEASE = VERSION_0_10
"""The oldest release whose nodes and clients work with this tree."""
_LINUX_CALLS = """
import ctypes, os, socket
socket.TCP_NOTSENT_LOWAT = 25
os.memfd_create = lambda name, flags=1: ctypes.CDLL(None).memfd_create(name.encode(), flags)
"""


def is_in_history(commit: str) -> bool:
    """Return whether git has the commit. False in a shallow clone, in a source archive, and without git."""
    try:
        result = subprocess.run(["git", "cat-file", "-e", f"{commit}^{{commit}}"], cwd=ROOT, capture_output=True,
                               check=False)
    except FileNotFoundError:
        return False
    return result.returncode == 0


def checkout(commit: str, tree: Path) -> Path:
    """Unpack the commit into `tree`. Its programs import the package next to them and this environment's dependencies.
    """
    tree.mkdir(parents=True)
    archive = subprocess.check_output(["git", "archive", commit, "bin", "conf", "p2pfs"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive, check=True)
    if not hasattr(os, "memfd_create"):  # a Python for an old C library lacks what releases before 0.9 need
        with (tree / "p2pfs/patched.py").open("a") as file:
            file.write(_LINUX_CALLS)
    return tree
