"""The retry loop of an operator's bulk changes to the ledger. Clients' writes take turns instead (`turns.py`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

MAX_ATTEMPTS = 8
FIRST_PAUSE_S = 0.005

Plan = TypeVar("Plan")


def commit_with_retries(
    read: Callable[[], Plan], commit: Callable[[Plan], bool], pause: Callable[[float], None],
    gave_up: Callable[[], Exception],
) -> Plan:
    """Commit the plan that `read` makes from the current rows, and return it. Raises `gave_up()` after MAX_ATTEMPTS.

    `commit` returns False if a row has changed since it was read. The first retry follows at once. Before each later
    one, `pause` should wait for a random part of the given seconds, so that competing writers take turns.
    """
    for attempt in range(MAX_ATTEMPTS):
        if attempt > 1:
            pause(FIRST_PAUSE_S * 2 ** (attempt - 2))
        if commit(plan := read()):
            return plan
    raise gave_up()
