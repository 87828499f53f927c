"""This node's copy of the ledger, and its voice among the keepers: does what `core/keepers.py` says, in order.

Steps that come while the disk writes are one step when it is done, so that all that comes meanwhile shares a sync.
"""

from __future__ import annotations

import collections
import logging
import random
import time
from collections.abc import Callable, Sequence
from typing import ParamSpec, TypeVar

from p2pfs import errors, green
from p2pfs.core.keepers import TICK_S, Entry, Keeper, Level, Page, Saved, Step, Timing
from p2pfs.core.keepers_messages import Append, Ask, Message, from_wire, to_wire
from p2pfs.core.ledger import Row
from p2pfs.node.members.cluster import Cluster
from p2pfs.store.keeping import KeptLedger
from p2pfs.store.ledger import Changed, LedgerReader

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

SPEAK_S = 2.0
"""For one message to a keeper, and what it says to it."""
MOST_UNSAID = 32
"""Messages to a keeper that does not answer; they may be lost, for what matters is said again."""
RETRY_S = 1.0
READERS = 2


def now_s() -> float:
    """Goes on while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Keeping:
    """The ledger for greenlets. `on_change` is called on the hub with rows that changed, and must not block."""

    def __init__(self, ledger: KeptLedger, cluster: Cluster, timing: Timing | None = None) -> None:
        self.cluster = cluster
        self.id = f"{cluster.id}/{ledger.id}"
        self.on_change: Callable[[Changed], None] = lambda changed: None
        self.on_apply: Callable[[Sequence[Entry], Level], None] = lambda entries, level: None
        """Called on the hub when the table has these, and is at that level."""
        self.ledger = ledger
        self._timing = timing or Timing()
        self._thread = green.NativePool("ledger", 1)
        self._reading = green.NativePool("ledger-reads", READERS)
        self._readers = [LedgerReader(ledger.path) for _ in range(READERS)]
        self.keeper = self._new_keeper(ledger.saved())
        if len(cluster.members()) > 1:
            self.keeper.hold_back(now_s())
        self.level = ledger.level
        """Of the table as it is now; the keeper's is that of the table when all steps are done."""
        self.beginnings = 0
        """So often the table was begun anew: then the numbers of changes may be those of other ones."""
        self.lags = ""
        """A keeper that this one has to get pages from: it lags too far for the log."""
        self.group = green.Group("ledger")
        self._next: Step | None = None
        self._pages: collections.deque[tuple[Page, list[Row], green.Event]] = collections.deque()
        self._wake = green.Event()
        self._moved = green.Event()
        self._unsaid: dict[str, collections.deque[Message]] = {}
        self._listening: dict[str, tuple[green.Event, list[Message]]] = {}
        """By keeper: somebody who waits for what this one says to it."""

    def _new_keeper(self, saved: Saved) -> Keeper:
        return Keeper(self.id, saved, self._timing, random.Random(), now_s())

    def start(self) -> None:
        """Begin to take part."""
        self.group.spawn("steps", self._work)
        self.group.loop("tick", self._tick)

    def stop(self) -> None:
        """Let somebody else be clerk, and close the file."""
        self.note(self.keeper.resign(now_s()))
        end = time.monotonic() + SPEAK_S
        while (self._next or any(self._unsaid.values())) and time.monotonic() < end:
            green.sleep(0.01)
        self.group.close()
        self._thread.close()
        self._reading.close()
        for reader in self._readers:
            reader.close()
            self.ledger.is_damaged |= reader.is_damaged
        self.ledger.close()

    def begin(self, saved: Saved) -> None:
        """Begin a ledger, of which this node is the only keeper."""
        self.run(self.ledger.begin, saved)
        self.beginnings += 1
        self._next = None  # what the keeper before this one still wanted
        self.keeper, self.level = self._new_keeper(saved), saved.level

    def run(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """A job that writes, in the ledger's thread."""
        return self._thread.run(job, *args, **kwargs)

    def read(self, query: Callable[[LedgerReader], T]) -> T:
        """A question to the table as it is here now; no write keeps it waiting."""
        def ask() -> T:
            reader = self._readers.pop()
            try:
                return query(reader)
            finally:
                self._readers.append(reader)

        return self._reading.run(ask)

    # --- steps ---------------------------------------------------------------------------------------

    def _tick(self) -> float:
        self.note(self.keeper.tick(now_s()))
        return TICK_S

    def note(self, step: Step) -> None:
        """To be done, after those that came before. Call it at once with what the keeper returned."""
        if step != Step():
            self._next = step if self._next is None else self._next.then(step)
            self._wake.set()

    def _work(self) -> None:
        while True:
            self._wake.wait()
            self._wake.clear()
            while self._next is not None or self._pages:
                if self._next is not None:
                    step, self._next = self._next, None
                    self._do(step)
                else:
                    self._take_page(*self._pages.popleft())

    def _do(self, step: Step) -> None:
        self.lags = step.lags or self.lags
        if (write := step.write) is not None:
            hasty, step = step.hasty()
            self._say_all(hasty)
            self._insist(self.ledger.write, write)
        self._say_all(step)
        if step.level is not None:  # at once: keepers that gather changes first save little CPU time, and no waiting
            self._became(step.level, self._insist(self.ledger.apply, step.apply, step.level), step.apply)

    def _take_page(self, page: Page, rows: list[Row], done: green.Event) -> None:
        step = self.keeper.take_page(now_s(), page)
        if step.takes_page:
            assert step.write is not None and step.level is not None, "the core promises both"
            changed = self._insist(self.ledger.take_page, rows, step.write, step.level, not page.after)
            self.beginnings += not page.after
            self._became(step.level, changed, ())
            step = step._replace(write=None, level=None)
        self._do(step)
        done.set()

    def _insist(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """What comes later builds on this: a full disk holds up all of it, and somebody else becomes clerk."""
        while True:
            try:
                return self.run(job, *args, **kwargs)
            except errors.NoSpace as error:
                log.error("the ledger cannot be written: %s; again in %g s", error, RETRY_S)
                green.sleep(RETRY_S)

    def _became(self, level: Level, changed: Changed, entries: Sequence[Entry]) -> None:
        if level.voters != self.level.voters:
            names = (self.cluster.name_of(id.partition("/")[0]) for id in level.voters)
            log.info("the ledger has these keepers now", extra={"keepers": ", ".join(sorted(names))})
        self.level = level
        self.on_apply(entries, level)
        if changed.rows:
            self.on_change(changed)
        moved, self._moved = self._moved, green.Event()
        moved.set()

    @property
    def whole_up_to(self) -> int:
        """No row is still to come from this change or an earlier one."""
        return 0 if self.level.patched else self.level.seq

    def is_at(self, seq: int) -> bool:
        """Are all changes up to there in the table?"""
        return self.level.seq >= seq and not self.level.patched and not self.keeper.level.patched

    def wait_for(self, seq: int, seconds: float) -> bool:
        """Until `is_at`; False when it took longer."""
        end = time.monotonic() + seconds
        while not self.is_at(seq):
            left_s = end - time.monotonic()
            if left_s <= 0 or not self._moved.wait(left_s):
                return False
        return True

    # --- what keepers say ----------------------------------------------------------------------------

    def _say_all(self, step: Step) -> None:
        for whom, message in step.messages:
            self._say(whom, message)

    def _say(self, whom: str, message: Message) -> None:
        listening = self._listening.get(whom)
        if listening is not None and not listening[1]:
            listening[1].append(message)
            listening[0].set()
            return
        unsaid = self._unsaid.get(whom)
        if unsaid is None:
            unsaid = self._unsaid[whom] = collections.deque(maxlen=MOST_UNSAID)
            self.group.spawn(f"say-{whom}", self._speak, whom, unsaid)
        unsaid.append(message)

    def _speak(self, whom: str, unsaid: collections.deque[Message]) -> None:
        """Say one thing after the other; what the answer says comes from that keeper, too."""
        green.sleep(0)
        try:
            while unsaid:
                body = to_wire(unsaid.popleft())
                peer = self.cluster.peer(whom.partition("/")[0])
                with green.deadline(SPEAK_S, f"a word to keeper {peer.member.name}"):
                    answer = peer.call("ledger", lambda it, body=body: it.request("KEEP", self.id, whom, body=body))  # type: ignore[misc]
                if answer:
                    self.note(self.keeper.receive(now_s(), whom, from_wire(answer)))
        except errors.P2pfsError as error:
            log.debug("keeper %s: %s", whom, error)
        finally:
            del self._unsaid[whom]

    def hear(self, sender: str, whom: str, body: bytes) -> bytes:
        """Another keeper says something to `whom`; what this one says to it now, if there is anything.

        Who wants a vote and does not know which ledger is here leaves its id out.
        """
        message = from_wire(body)
        if whom != self.id and whom != f"{self.cluster.id}/":
            return b""  # to a ledger that was here before
        answered, answers = self._listening[sender] = green.Event(), []
        try:
            self.note(self.keeper.receive(now_s(), sender, message))
            if isinstance(message, (Append, Ask)):
                answered.wait(SPEAK_S / 2)
        finally:
            if self._listening.get(sender) == (answered, answers):
                del self._listening[sender]
        return to_wire(answers[0]) if answers else b""

    # --- bringing others level, and being brought ------------------------------------------------------

    def news(
        self, after: int, wait_s: float, is_from_nothing: bool = False
    ) -> tuple[Append | None, Page | None, list[Row]]:
        """What changed after that: commands, or else a page of rows. Waits for some if there is nothing new."""
        if self.level.seq <= after:
            self.wait_for(after + 1, wait_s)
        recent = self.keeper.recent(after)
        if recent is not None:
            entries = tuple(entry for entry in recent.entries if entry.seq <= self.level.seq)
            return recent._replace(entries=entries), None, []
        page, rows = self.read(lambda reader: reader.news(after, is_from_nothing))
        return None, page, rows

    def learn(self, recent: Append | None, page: Page | None, rows: list[Row]) -> None:
        """Take what another node's `news` gave."""
        if recent is not None:
            self.note(self.keeper.learn(now_s(), recent))
        if page is not None:
            done = green.Event()
            self._pages.append((page, rows, done))
            self._wake.set()
            done.wait()


