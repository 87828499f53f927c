"""Carries Raft messages between nodes, in requests and their responses."""

import collections
import logging
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.ledger.raft.messages import AppendEntries, Message, RequestVote
from p2pfs.ledger.verbs import RAFTMESSAGE, Envelope, Payload

log = logging.getLogger(__name__)


SEND_S = 2.0
"""Timeout for one message to a voter, including its response."""
MAX_QUEUED = 32
"""Queue limit for an unresponsive voter. Dropping messages is safe, because Raft retransmits."""
POLL_S = 0.1


class RaftTransport:
    """The transport of one voter id. A new id gets a new transport, so that it receives no responses to the old one."""

    def __init__(self, id: str, cluster: Cluster, group: green.Group, deliver: Callable[[str, Message], None]) -> None:
        """`deliver` is called with the sender and the message for each incoming message."""
        self._id = id
        self._cluster = cluster
        self._group = group
        self._deliver = deliver
        self._queues: dict[str, collections.deque[Message]] = {}
        self._replies: dict[str, tuple[green.Event, list[Message]]] = {}
        """For each voter, its pending request. The next message to that voter is sent as the response."""

    @property
    def is_idle(self) -> bool:
        """Whether all send queues are empty."""
        return not any(self._queues.values())

    def send(self, receiver: str, message: Message) -> None:
        """Queue a message for a voter without blocking."""
        waiting = self._replies.get(receiver)
        if waiting is not None and not waiting[1]:
            waiting[1].append(message)
            waiting[0].set()
            return
        queue = self._queues.get(receiver)
        if queue is None:
            queue = self._queues[receiver] = collections.deque(maxlen=MAX_QUEUED)
            self._group.spawn(f"send-{receiver}", self._drain, receiver, queue)
        queue.append(message)

    def _drain(self, receiver: str, queue: collections.deque[Message]) -> None:
        green.sleep(0)
        try:
            while queue:
                if reply := self._request(receiver, queue.popleft()):
                    self._deliver(receiver, reply)
        except errors.P2pfsError as error:
            log.debug("voter %s: %s", receiver, error)
        finally:
            del self._queues[receiver]

    def _request(self, receiver: str, message: Message) -> Message | None:
        peer, envelope = self._cluster.peer(member_of(receiver)), Envelope(self._id, receiver, Payload(message))
        with green.deadline(SEND_S, f"a Raft message to {peer.member.name}"):
            return peer.call("ledger", lambda it: it.call(RAFTMESSAGE, envelope)).message

    def receive(self, sender: str, receiver: str, message: Message) -> Message | None:
        """Deliver a message and return the reply. A candidate that lacks the ledger's id addresses the member alone."""
        if receiver not in (self._id, f"{self._cluster.id}/"):
            return None  # addressed to a previous ledger of this node
        has_reply, replies = self._replies[sender] = green.Event(), []
        try:
            self._deliver(sender, message)
            if isinstance(message, (AppendEntries, RequestVote)):
                has_reply.wait(SEND_S / 2)
        finally:
            if self._replies.get(sender) == (has_reply, replies):
                del self._replies[sender]
        return replies[0] if replies else None


def member_of(voter: str) -> str:
    """Return the member id part of a voter id."""
    return voter.partition("/")[0]


class Abandoned(errors.Unreachable):
    """A call was abandoned before its response arrived."""


def call_while[T](group: green.Group, keep_waiting: Callable[[], bool], call: Callable[[], T]) -> T:
    """Run `call`, but raise Abandoned once `keep_waiting` returns false, because a frozen node never sends an error."""
    results: list[T] = []
    failures: list[Exception] = []

    def run() -> None:
        try:
            results.append(call())
        except Exception as error:  # noqa: BLE001  raised again below
            failures.append(error)

    task = group.spawn("call", run)
    try:
        while not green.wait([task], POLL_S):
            if not keep_waiting():
                raise Abandoned("the leader changed before it answered")
    finally:
        green.kill_all([task])
    if not results:
        raise failures[0] if failures else errors.Interrupted("the node is stopping")
    return results[0]
