"""Implements `top`, a live display of one node's view of the cluster, using requests that every node supports."""

import contextlib
import os
import select
import sys
import threading
import time
from collections.abc import Iterator
lazy import termios
lazy import tty

from p2pfs import errors
from p2pfs.cli.commands.top_state import NodeHistory, Sample, Snapshot, parse_counters
from p2pfs.cli.invocation import Invocation, jsonable
lazy from p2pfs.cli.commands.top_view import TopView
lazy from p2pfs.client.client import Client

POLL_INTERVAL_S = 2.0
REQUEST_TIMEOUT_S = 10.0
"""Timeout of each request. A node that takes longer is shown as not responding."""
KEY_POLL_S = 0.25


def poll(client: Client) -> Sample:
    """Poll the node once for its status, peers and metrics."""
    status, peers, counts = client.status(), client.peers(), parse_counters(client.metrics())
    return Sample(time.monotonic(), status, peers, counts)


def top(call: Invocation) -> int:
    """Refresh the display until q or Ctrl-C. Without a terminal, or with --json, print a single snapshot."""
    client, history = call.client, NodeHistory()
    is_live = not call.output.is_json and sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    if call.timeout_s is None:
        client.timeout_s = REQUEST_TIMEOUT_S
    if not is_live:
        history.record(poll(client))
        time.sleep(1.0)  # rates need two samples
        history.record(poll(client))
        return _show_once(call, history)
    view = _load_view()
    with contextlib.suppress(KeyboardInterrupt), _cbreak_stdin() as stdin_fd:
        threading.Thread(target=_poll_forever, args=(client, history), daemon=True).start()
        with view.screen() as screen:
            while True:
                screen.update(view.render(history, client.address), refresh=True)
                history.updated.clear()
                if _wait_for_quit(stdin_fd, history):
                    break
    return 0


def _load_view() -> type[TopView]:
    try:
        from p2pfs.cli.commands.top_view import TopView
    except ImportError as error:
        raise errors.UsageError(
            f"top needs the package rich, which is not installed ({error}): `pip install rich`; "
            "p2pfs-cli status shows the same information once"
        ) from None
    return TopView


def _show_once(call: Invocation, history: NodeHistory) -> int:
    assert history.last is not None
    if call.output.is_json:
        call.output.result(jsonable(Snapshot(history.last.status, history.last.peers, history.rates[-1])), "")
    else:
        _load_view().print(history, call.client.address)
    return 0


def _poll_forever(client: Client, history: NodeHistory) -> None:
    while True:
        try:
            history.record(poll(client))
        except errors.P2pfsError as error:
            history.record_error(error)
        time.sleep(POLL_INTERVAL_S)


def _wait_for_quit(stdin_fd: int | None, history: NodeHistory) -> bool:
    """Wait for a key press or new data, and return True if the user quit."""
    end = time.monotonic() + POLL_INTERVAL_S
    while time.monotonic() < end and not history.updated.is_set():
        if stdin_fd is None:
            history.updated.wait(KEY_POLL_S)
        elif select.select([stdin_fd], [], [], KEY_POLL_S)[0]:
            pressed = os.read(stdin_fd, 64)
            if not pressed or b"q" in pressed.lower():
                return True
    return False


@contextlib.contextmanager
def _cbreak_stdin() -> Iterator[int | None]:
    """Yield the descriptor of standard input in cbreak mode, or None if it is not a terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        yield None
        return
    stdin_fd = sys.stdin.fileno()
    saved = termios.tcgetattr(stdin_fd)
    try:
        tty.setcbreak(stdin_fd)
        yield stdin_fd
    finally:
        termios.tcsetattr(stdin_fd, termios.TCSADRAIN, saved)
