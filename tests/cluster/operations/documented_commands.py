"""Finds the commands in a page, and runs them in a shell."""

import os
import re
import subprocess
import sys
from pathlib import Path

from devtools.harness.cluster import ROOT


def shell(command: str, folder: Path, **environment: str) -> str:
    """Run a shell command and return its output. A failure fails the test and shows all output."""
    done = subprocess.run(["sh", "-ec", command], cwd=folder, env=clean_environment(**environment),
                          capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def clean_environment(**extra: str) -> dict[str, str]:
    """Return the environment without P2PFS_ variables, with this interpreter first on the PATH."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("P2PFS_")}
    return {
        **inherited, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), **extra
    }


def code_blocks(text: str, language: str) -> list[str]:
    """The code blocks of a page."""
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
