"""A file of outcomes, one JSON line for each finished test or command. It survives a kill at any moment."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path


def append_outcome(path: Path, name: str, outcome: str) -> None:
    """Record that `name` has "passed", has "failed" or was "skipped"."""
    with path.open("a") as file:
        file.write("\n" + json.dumps([name, outcome]))  # the newline comes first, to end a line that a kill cut short


def read_history(path: Path) -> Iterator[tuple[str, str]]:
    """Yield every name and outcome, oldest first."""
    for line in path.read_text().splitlines() if path.exists() else ():
        with contextlib.suppress(json.JSONDecodeError):  # it was cut short, so it runs again
            name, outcome = json.loads(line)
            yield name, outcome


def read_outcomes(path: Path) -> dict[str, str]:
    """Return the latest outcome of each name."""
    return dict(read_history(path))
