"""Runs test functions in simulations. Pytest's own process has threads and random hashes, and so cannot fork them."""

import importlib
import inspect
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]


class Simulator:
    """A process that has imported everything, and forks for each test."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def run(self, module: str, name: str, arguments: Mapping[str, Any]) -> str:
        """Call a function in a new simulation, whose seed is its argument `seed`, or 0. Return why it has failed."""
        process = self._process = self._process or subprocess.Popen(
            [sys.executable, "-m", __name__], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0
        )
        try:
            pickle.dump((module, name, arguments), process.stdin)
            process.stdin.flush()
            return pickle.load(process.stdout)
        except BaseException:  # such as a timeout, after which the next test would get this one's answer
            self.close()
            raise

    def close(self) -> None:
        """End the process, and the simulation that it runs."""
        if process := self._process:
            self._process = None
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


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
