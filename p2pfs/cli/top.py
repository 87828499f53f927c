"""Implements `top`, a live display of one node's view of the cluster, using requests that every node supports."""

from __future__ import annotations

import contextlib
import os
import select
import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.context import Call, plain
from p2pfs.cli.top_state import Look, NodeHistory, counts_of

if TYPE_CHECKING:
    from p2pfs.cli.top_view import View
    from p2pfs.client import Client

EVERY_S = 2.0
ANSWER_S = 10.0
"""Timeout of each request. A node that takes longer is shown as not responding."""
KEY_S = 0.25


def look(client: Client) -> Look:
    """Poll the node once for its status, peers and metrics."""
    status, peers, counts = client.status(), client.peers(), counts_of(client.metrics())
    return Look(time.monotonic(), status, peers, counts)


def top(call: Call) -> int:
    """Refresh the display until q or Ctrl-C. Without a terminal, or with --json, print a single snapshot."""
    client, watched = call.client, NodeHistory()
    is_live = not call.output.is_json and sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    if call.timeout_s is None:
        client.timeout_s = ANSWER_S
    if not is_live:
        watched.take(look(client))
        time.sleep(1.0)  # rates need two samples
        watched.take(look(client))
        return _show_once(call, watched)
    draw = _view()
    with contextlib.suppress(KeyboardInterrupt), _keys() as keys:
        threading.Thread(target=_watch, args=(client, watched), daemon=True).start()
        with draw.screen() as screen:
            while True:
                screen.update(draw.picture(watched, client.address), refresh=True)
                watched.is_new.clear()
                if _is_over(keys, watched):
                    break
    return 0


def _view() -> type[View]:
    try:
        from p2pfs.cli.top_view import View
    except ImportError as error:
        raise errors.UsageError(
            f"top needs the package rich, which is not installed ({error}): `pip install rich`; "
            "p2pfs-cli status shows the same information once"
        ) from None
    return View


def _show_once(call: Call, watched: NodeHistory) -> int:
    assert watched.last is not None
    if call.output.is_json:
        status, peers, rates = watched.last.status, watched.last.peers, watched.rates[-1]
        call.output.result(
            {"status": plain(status), "peers": [plain(peer) for peer in peers], "rates": plain(rates)}, ""
        )
    else:
        _view().print(watched, call.client.address)
    return 0


def _watch(client: Client, watched: NodeHistory) -> None:
    while True:
        try:
            watched.take(look(client))
        except errors.P2pfsError as error:
            watched.fail(error)
        time.sleep(EVERY_S)


def _is_over(keys: int | None, watched: NodeHistory) -> bool:
    """Wait for a key press or new data, and return True if the user quit."""
    end = time.monotonic() + EVERY_S
    while time.monotonic() < end and not watched.is_new.is_set():
        if keys is None:
            watched.is_new.wait(KEY_S)
        elif select.select([keys], [], [], KEY_S)[0]:
            pressed = os.read(keys, 64)
            if not pressed or b"q" in pressed.lower():
                return True
    return False


@contextlib.contextmanager
def _keys() -> Iterator[int | None]:
    """Yield the descriptor of standard input in cbreak mode, or None if it is not a terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        yield None
        return
    import termios
    import tty

    keys = sys.stdin.fileno()
    before = termios.tcgetattr(keys)
    try:
        tty.setcbreak(keys)
        yield keys
    finally:
        termios.tcsetattr(keys, termios.TCSADRAIN, before)
