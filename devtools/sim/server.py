"""Runs test functions in simulations. Pytest's own process has threads and random hashes, and so cannot fork them."""

from __future__ import annotations

import importlib
import inspect
import os
import pickle
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]


class Simulator:
    """A process that has imported everything, and forks for each test."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def run(self, module: str, name: str, arguments: Mapping[str, Any]) -> str:
        """Call a function in a new simulation, whose seed is its argument `seed`, or 0. Return why it has failed."""
        pickle.dump((module, name, arguments), self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)

    def close(self) -> None:
        """End the process. A simulation that is still running ends by its limit of CPU time."""
        self._process.kill()
        self._process.communicate()


def main() -> None:
    """Answer the requests on the standard input."""
    from devtools.sim.runner import Run, fix_hash_seed

    fix_hash_seed()
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    while sys.stdin.buffer.peek():
        module, name, arguments = pickle.load(sys.stdin.buffer)
        function = getattr(importlib.import_module(module), name)

        def call(folder: Path, function: Any = function, arguments: dict[str, Any] = arguments) -> None:
            function(**arguments, **{"folder": folder} if "folder" in inspect.signature(function).parameters else {})

        outcome = Run(call, arguments.get("seed", 0), is_logged="SIM_LOG" in os.environ).wait()
        pickle.dump(outcome.check and f"{outcome.log}\n\n`{outcome.check}` fails: {outcome.evidence}", answers)
        answers.flush()


if __name__ == "__main__":
    main()
