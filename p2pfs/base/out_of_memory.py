"""Ends a server process at its first MemoryError, so that whoever supervises it starts a new one.

That error can strike between any two steps, also in the event loop or in a pool's thread. It may have taken a wake-up
or a lock with it, and requests would then hang for ever. What is on disk survives an exit at any moment.
"""

import logging
import os
import sys
import threading
from typing import Any

from p2pfs import green

log = logging.getLogger(__name__)


def exit_on_memory_error() -> None:
    """Watch all places where an unexpected exception can end: the log, the event loop, threads and finalizers."""
    def wrap(hook: Any) -> Any:
        def checked(failure: Any) -> None:
            _check(failure.exc_value)
            hook(failure)

        return checked

    logging.getLogger("p2pfs").addHandler(_LoggedErrors(logging.ERROR))
    green.on_uncaught(_check)
    threading.excepthook, sys.unraisablehook = wrap(threading.excepthook), wrap(sys.unraisablehook)


class _LoggedErrors(logging.Handler):
    """Every handler that catches all exceptions logs them."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.name != log.name:
            _check(record.exc_info[1])


def _check(error: BaseException | None) -> None:
    if isinstance(error, MemoryError):
        try:
            log.critical("out of memory: this process exits, so that it is restarted")
            log.critical("where the memory ran out", exc_info=error)  # a traceback may need more than is left
        finally:
            os._exit(1)
