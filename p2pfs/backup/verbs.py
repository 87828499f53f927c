"""The verbs that give out the metadata and the recovery kit. `restore/verbs.py` has the way back."""

from typing import NamedTuple

from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb


class KitEnd(NamedTuple):
    """The master keys that no reachable member has, and that the kit therefore lacks."""

    missing: list[str]


class SavedKit(NamedTuple):
    """The digests of what a kit has that is now saved outside the node."""

    contents: list[str]


DUMP = Streaming("DUMP", NOTHING, bytes, NOTHING, Right.ADMINISTER)
MAKE_KIT = Streaming("KIT make", NOTHING, bytes, KitEnd, Right.ADMINISTER | Right.LOCAL, MAX_MESSAGE)
NOTE_KIT = Verb("KIT saved", SavedKit, NOTHING, Right.ADMINISTER | Right.LOCAL, MAX_MESSAGE)
