"""The first keeper of a cluster: how one member begins the ledger, and no two of them do.

The founder asks all members that it knows, and all that those know: each has to answer. Two founders so ask each other,
and one that is founding itself promises nothing. Who is asked knows the founder from then on, and tells other founders
that had not heard of it. The promise's end is for founders that died: no safety hangs on a clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.core.raft.log import AppliedState, Saved

PROMISE_S = 30.0
"""For so long a member that promised itself to a founder promises nothing to others, and founds nothing."""


class BootstrapReply(NamedTuple):
    """What a member says to one that wants to begin the ledger."""

    is_promised: bool
    voters: tuple[str, ...]
    """Not empty: there is a ledger, and these are its keepers."""
    members: tuple[str, ...]
    """All that it knows and that have not left, itself and each founder that asked it among them."""


class Bootstrap:
    """One member's part, as founder and as one that is asked. Ids are those of members."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._promised = ""
        self._until_s = 0.0
        self._is_founder = False
        self._asked: set[str] = set()
        self._agreed: set[str] = set()

    def begin(self, now_s: float, members: Iterable[str]) -> bool:
        """Want to begin the ledger, knowing these members. False: this one has promised itself to another founder."""
        if self._promised and now_s < self._until_s:
            return False
        self._promised, self._is_founder = "", True
        self._asked, self._agreed = {self._me, *members}, {self._me}
        return True

    def end(self) -> None:
        """It begins no ledger, or has written it: it may promise again, and say that there is one."""
        self._is_founder = False

    @property
    def to_ask(self) -> set[str]:
        """Who has not promised yet. When it is empty, and only then, write `founded` and then `end`.

        Who is away has to come back, or to be struck from the members, and all begins again.
        """
        return self._asked - self._agreed

    def answered(self, member: str, reply: BootstrapReply) -> None:
        """Note an answer to the question that this founding asked. Replies with `voters` are the caller's to follow."""
        if self._is_founder and reply.is_promised and not reply.voters:
            self._agreed.add(member)
        self._asked |= set(reply.members)

    def be_asked(self, now_s: float, founder: str, voters: tuple[str, ...], members: Iterable[str]) -> BootstrapReply:
        """Answer a founder. `voters`: the keepers of the ledger that is here, if any; `members`: as of `begin`."""
        is_free = not self._promised or now_s >= self._until_s or self._promised == founder
        is_promised = not voters and not self._is_founder and is_free
        if is_promised:
            self._promised, self._until_s = founder, now_s + PROMISE_S
        return BootstrapReply(is_promised, voters, tuple(sorted({self._me, founder, *members})))


def founded(keeper: str) -> Saved:
    """What the founder writes: it is the only keeper of an empty ledger."""
    return Saved(level=AppliedState(voters=(keeper,)))


def restarted(voters: tuple[str, ...], term: int) -> Saved:
    """What a node writes in place of a table that it gave up: all rows have to come from a history with that term."""
    return Saved(level=AppliedState(0, term, voters, patched=-1))
