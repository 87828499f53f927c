"""Bootstraps the Raft group, ensuring that only one member, the founder, creates the ledger.

The founder needs a promise from every member that it knows and from every member that those know. Two founders
therefore contact each other, and a founder makes no promises. A contacted member remembers the founder and reports it
to later founders. Promises expire only so that a crashed founder does not block others; safety does not depend on
clocks. A member that can be no founder, and has no ledger, need not be asked.
"""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.ledger.raft.log import AppliedState, PersistentState

PROMISE_S = 30.0
"""How long a promise prevents a member from promising to another founder or becoming one itself."""


class BootstrapReply(NamedTuple):
    """A member's response to a founder."""

    is_promised: bool
    voters: tuple[str, ...]
    """The voters, if a ledger already exists."""
    members: tuple[str, ...]
    """All known members that have not left, including the sender and every founder that has contacted it."""


class Bootstrap:
    """One member's bootstrap state, both as founder and as responder. Ids are member ids."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._promised_to = ""
        self._until_s = 0.0
        self._is_founder = False
        self._required: set[str] = set()
        self._granted: set[str] = set()

    def has_promised(self, now_s: float) -> bool:
        """Return whether another member is about to create the ledger."""
        return bool(self._promised_to) and now_s < self._until_s

    def begin(self, now_s: float, members: Iterable[str]) -> bool:
        """Start a bootstrap with the known `members`. Return False if this node has made a promise to another founder.
        """
        if self.has_promised(now_s):
            return False
        self._promised_to, self._is_founder = "", True
        self._required, self._granted = {self._me, *members}, {self._me}
        return True

    def end(self) -> None:
        """Abandon the bootstrap, or finish it once the ledger is written. The node may then make promises again."""
        self._is_founder = False

    @property
    def pending(self) -> set[str]:
        """The members that have not promised yet. Only when this is empty, write `initial_state` and then call `end`.

        An unreachable member must return or be forgotten, and the bootstrap must then start over.
        """
        return self._required - self._granted

    def handle_reply(self, member: str, reply: BootstrapReply) -> None:
        """Record a reply to the current attempt. The caller handles replies that have `voters`."""
        if self._is_founder and reply.is_promised and not reply.voters:
            self._granted.add(member)
        self._required |= set(reply.members)

    def handle_request(
        self, now_s: float, founder: str, voters: tuple[str, ...], members: Iterable[str]
    ) -> BootstrapReply:
        """Respond to a founder. `voters` are those of the local ledger, if any; `members` is as in `begin`."""
        is_free = not self.has_promised(now_s) or self._promised_to == founder
        is_promised = not voters and not self._is_founder and is_free
        if is_promised:
            self._promised_to, self._until_s = founder, now_s + PROMISE_S
        return BootstrapReply(is_promised, voters, tuple(sorted({self._me, founder, *members})))


def initial_state(voter: str) -> PersistentState:
    """Return the founder's initial state: it is the only voter of an empty ledger."""
    return PersistentState(applied=AppliedState(voters=(voter,)))


def refetch_state(voters: tuple[str, ...], term: int) -> PersistentState:
    """Return the state that replaces a discarded table. All rows must be fetched from a history that has `term`."""
    return PersistentState(applied=AppliedState(0, term, voters, snapshot_seq=-1))
