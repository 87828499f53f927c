"""A base class for resources that are always closed, even if they only partly started."""

import abc
from typing import Self


class Started(abc.ABC):
    """A context manager that calls `start` on entry, and `close` on exit or if `start` fails."""

    @abc.abstractmethod
    def start(self) -> object:
        """Start everything. If this raises, some parts may be running."""

    @abc.abstractmethod
    def close(self) -> None:
        """Stop everything, ignoring parts that were never started."""

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
