"""Declares HELLO, with which clients and members begin every connection."""

import re
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import MAX_EXACT_INTEGER, PRINTABLE, REQUIRED, at_most, between, matches, satisfies
from p2pfs.protocol.arguments import NumberWord, Word
from p2pfs.protocol.rights import READ
from p2pfs.protocol.verbs import PROBES, Verb
from p2pfs.protocol.wire import VERSION

MAX_TEXT = 64
"""Limit on the characters of a name, zone or version."""
ID = re.compile(r"[0-9A-Za-z._-]{1,128}")

MemberId = Annotated[str, matches(ID, "an id")]
ShortText = Annotated[str, at_most(MAX_TEXT), PRINTABLE]


class Greeting(NamedTuple):
    """Who calls."""

    version: Word
    id: Word
    instance: Word
    time_ms: NumberWord


class Hello(NamedTuple):
    """Who answers."""

    id: MemberId
    instance: Annotated[str, matches(re.compile(r"[0-9a-f]{16}"), "16 hex digits")]
    time_ms: Annotated[int, between(0, MAX_EXACT_INTEGER - 1)]
    name: ShortText
    runs: bool = True
    """Always true. A node of 0.10.0 refuses a member that omits it."""
    release: ShortText = ""
    """Its version of p2pfs. Nodes before 0.10.0 omit it."""
    version: Annotated[str, satisfies(VERSION.__eq__, f"{VERSION}, which this node speaks"), REQUIRED] = VERSION


HELLO = Verb("HELLO", Greeting, Hello, READ, is_control=True, budget=PROBES)
"""The handshake, in which both ends identify themselves."""
