"""Imports the verbs of every subject, so that a request can be sent by its name."""

import importlib
from pathlib import Path
from typing import Any

import p2pfs
from p2pfs.protocol.verbs import VERBS as VERBS
from p2pfs.protocol.verbs import Verb
from p2pfs.protocol.wire import dump_json

_PACKAGE = Path(p2pfs.__file__).parent
_MODULES = [
    importlib.import_module(".".join(path.relative_to(_PACKAGE.parent).with_suffix("").parts))
    for path in (
        *sorted(_PACKAGE.rglob("*verbs.py")), _PACKAGE / "shares/share_links.py", _PACKAGE / "health/alerts.py"
    )
]
DECLARED = list(dict.fromkeys(it for module in _MODULES for it in vars(module).values() if isinstance(it, Verb)))
"""Unlike `VERBS`, this has each action of a verb."""


def send_raw(client: Any, verb: str, *words: Any, body: Any = None, fds: tuple[int, ...] = ()) -> tuple[bytes, bytes]:
    """Send a request as it is given, with a dictionary as JSON. Return its parts, joined, and its response."""
    with client._calls.pool.connection(client._deadline()) as connection:
        stream = connection.stream(verb, *words, body=dump_json(body) if isinstance(body, dict) else body, fds=fds)
        return b"".join(stream), stream.result
