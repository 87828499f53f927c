"""Stops a node at one step, for a test that needs a certain order of events."""

from collections.abc import Callable
from typing import Any

from devtools.sim.loop import LOOP, Process, Signal, in_background, wait_for
from devtools.sim.runner import fail


class Gate:
    """Holds back the calls of one method until the end of a `with` block. Any process may use it."""

    def __init__(self, target: object, method: str, is_after: bool = False) -> None:
        """With `is_after`, a call takes effect, and only its return is held back."""
        self._name, self._changed = method, Signal()
        self._is_open = False
        self.arguments: tuple[Any, ...] | None = None
        self.process: Process | None = None
        """These two are those of the last call that was held back."""
        setattr(target, method, self._wrap(getattr(target, method), is_after))

    def _wrap(self, call: Callable[..., Any], is_after: bool) -> Callable[..., Any]:
        def held(*args: Any, **options: Any) -> Any:
            result = call(*args, **options) if is_after else None
            self.arguments, self.process = args, LOOP.process
            self._changed.notify()
            wait_for([self._changed], lambda: self._is_open)
            return result if is_after else call(*args, **options)

        return held

    def wait(self, seconds: float = 60.0) -> None:
        """Return once a call is being held back. Ends the run after `seconds`."""
        if not self.is_reached_within(seconds):
            fail("ends", f"{self._name} was not called")

    def is_reached_within(self, seconds: float) -> bool:
        """Wait until a call is being held back, and return False if none is in time."""
        return wait_for([self._changed], lambda: self.arguments is not None, seconds)

    def __enter__(self) -> Gate:
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_open = True
        self._changed.notify()


def before(target: object, method: str, action: Callable[[], object]) -> None:
    """Hold back the next call of a method while `action` runs in a process of its own."""
    def delayed(*args: Any, **options: Any) -> Any:
        setattr(target, method, call)
        in_background(action)()
        return call(*args, **options)

    call = getattr(target, method)
    setattr(target, method, delayed)
