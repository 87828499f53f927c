"""Runs the command line as a process, with pipes or a terminal."""

import json
import os
import pty
import select
import subprocess
import sys
from pathlib import Path
from typing import Any

from devtools.harness import forkserver
from tests.unit.client.fake_node import FakeNode

ROOT = Path(__file__).parents[3]
CLI = [sys.executable, str(ROOT / "bin/p2pfs-cli")]
WAIT_S = 60.0


class Runner:
    """Runs the CLI against a node, in its own working directory."""

    def __init__(self, node: FakeNode, folder: Path) -> None:
        self.folder = folder
        self.environment = {**os.environ, "P2PFS_NODE": node.address}

    def __call__(self, *args: str, **kwargs: Any) -> subprocess.CompletedProcess[bytes]:
        if forkserver.can_fork(self.environment):
            return forkserver.run("p2pfs-cli", *args, cwd=self.folder, env=self.environment, timeout=WAIT_S, **kwargs)
        return subprocess.run(
            [*CLI, *args], cwd=self.folder, env=self.environment, capture_output=True, timeout=WAIT_S, **kwargs
        )

    def start(self, *args: str, **kwargs: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen([*CLI, *args], cwd=self.folder, env=self.environment, **kwargs)

    def json(self, *args: str, code: int = 0) -> list[dict[str, Any]]:
        result = self("--json", *args)
        assert result.returncode == code, result.stderr
        return [json.loads(line) for line in result.stdout.splitlines()]


def on_terminal(run: Runner, *args: str) -> tuple[int, str, bytes]:
    """Run with standard error on a terminal. Return (exit code, terminal output, standard output)."""
    master, slave = pty.openpty()
    with run.start(*args, stdout=subprocess.PIPE, stderr=slave) as process:
        os.close(slave)
        seen = b""
        while select.select([master], [], [], WAIT_S)[0]:
            try:
                seen += os.read(master, 65536)
            except OSError:
                break
        assert process.stdout is not None
        output = process.stdout.read()
        code = process.wait(WAIT_S)
    os.close(master)
    return code, seen.decode(), output
