"""Defines what a verb is: its name, the types of its request and response, and the rights that it needs.

Each subject declares its verbs in a pure module, which both ends import. docs/internals/PROTOCOL.md is normative, and
a test compares it with `VERBS`. The encoding is in `protocol/wire.py`.
"""

import functools
from typing import Any, NamedTuple

from p2pfs.formats.json_records import hint_of, marks_of
from p2pfs.protocol.arguments import TEXT, ArgType
from p2pfs.protocol.rights import Right

MAX_BLOCK = 2 * 1024 * 1024
MAX_RUN = 4 * MAX_BLOCK
"""Size limit of the blocks in one run."""
MAX_SMALL = 64 * 1024
"""Size limit of a small file or block, which is sent in batches."""
MAX_MESSAGE = 1024 * 1024
"""Size limit of a body that is a message (JSON or a list of CIDs) rather than a block."""
MAX_PART = 1024 * 1024
"""Size limit of one PART, in requests and responses."""

NOTHING: type[None] = type(None)
"""The type of a request or response that says nothing."""
BODY = "body"
"""In a request with words, the last field may have this name, and is then the message in the body."""

VERBS: dict[str, AnyVerb] = {}
"""The verbs of all modules that were imported. A node imports them with their handlers."""
RECORDS: dict[str, AnyVerb] = {}
"""The records inside a request that `streams_in`. Their rights are checked in the same place as the request's."""


class Budget(NamedTuple):
    """A rate limit that each member has for itself, as a multiple of `connection_limits.MESSAGE_BYTES_PER_S`."""

    name: str
    factor: int = 1


MESSAGES = Budget("messages")
PROBES = Budget("probes")
"""Separate, because a member that answers a probe late is declared dead."""
RAFT_FACTOR = 64
RAFT = Budget("raft", RAFT_FACTOR)
"""Separate and higher, because every request for an object waits for these messages."""


class Verb[Request, Response]:
    """A kind of request.

    A message is `NOTHING`, `bytes`, a class with `from_body` and `to_body`, or JSON (`formats/json_records.py`). The
    fields of a request may instead be the words of its line (`protocol/arguments.py`), and one `BODY`. If a verb
    has `max_body` but no message for it, the body is content, which its handler reads into buffers.

    A name such as `KEYS list` declares one action of a verb. It is sent as the field `do`, or without a body as a word.
    """

    streams_out = False

    def __init__(
        self, name: str, request: type[Request], response: type[Response], needs: Right, max_body: int | None = None,
        *, is_control: bool = False, takes_descriptor: bool = False, streams_in: bool = False,
        table: dict[str, AnyVerb] = VERBS, budget: Budget = MESSAGES, weight: float = 0.0,
    ) -> None:
        self.name, _, self.action = name.partition(" ")
        self.request, self.response = request, response
        self.needs = needs
        """The rights that the caller must have."""
        self.max_body = max_body
        """The body's size limit in bytes. If None, the line has no length and no body follows."""
        self.is_control = is_control
        """The request is small and urgent, and uses a connection that bulk transfers cannot starve."""
        self.takes_descriptor = takes_descriptor
        """A file descriptor is passed with the line."""
        self.streams_in = streams_in
        """Records follow the request."""
        self.budget, self.weight = budget, weight or float(is_control)
        """What a byte of a member's request is charged to, and its cost. By default only control verbs have one."""
        table[self.name] = self

    @functools.cached_property
    def args(self) -> tuple[tuple[str, ArgType], ...]:
        """The name and type of each word of the line."""
        if self.action and self.max_body is None:
            return (("action", TEXT),)
        marks = marks_of(self.request)
        return tuple((name, it) for name in marks for it in marks[name] if isinstance(it, ArgType))

    @functools.cached_property
    def body_type(self) -> type[Any]:
        """The type of the message in the request's body."""
        if not self.args:
            return self.request
        return hint_of(self.request, BODY) if BODY in marks_of(self.request) else NOTHING


AnyVerb = Verb[Any, Any]


class Streaming[Request, Part, Response](Verb[Request, Response]):
    """A verb whose response follows any number of parts: content, rows as lines of JSON, or JSON that reports progress.
    """

    streams_out = True

    def __init__(
        self, name: str, request: type[Request], part: type[Part], response: type[Response], needs: Right,
        max_body: int | None = None, **traits: Any,
    ) -> None:
        super().__init__(name, request, response, needs, max_body, table=VERBS, **traits)
        self.part = part


class Progress(NamedTuple):
    """The progress of a transfer, as passed to a `progress` callback."""

    bytes: int
    """Bytes of content processed so far."""
    size: int | None = None
    """Total bytes, or None if unknown (as for a pipe)."""


class Tick(NamedTuple):
    """A progress report that only shows that the node is still working."""
