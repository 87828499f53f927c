"""Stores a path, and sends only what the cluster lacks (docs/internals/DELTA.md).

A source that seems to be new is streamed as it is scanned, which reads it once and hashes nothing here. Any other is
first compared. If what the plan relies on is gone by then, it is compared again in depth, and at last sent whole.

The modules that compare are imported late: loading them takes a third as long as a whole store of a small file.
"""

import bisect
import contextlib
import itertools
import math
import sqlite3
from collections.abc import Callable, Iterator, Sequence

from p2pfs import errors
from p2pfs.client.chunks import missing
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.upload.known_files import KnownFiles
from p2pfs.client.upload.receipts import Stored
from p2pfs.client.upload.send_tree import open_store, send_scanned
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.local.compute_cid import FileHasher
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import Event, opened, stat_attributes
from p2pfs.pins.delta_verbs import Previous
from p2pfs.pins.verbs import StoreOptions
from p2pfs.protocol.verbs import Progress
lazy from p2pfs.client.upload.compare import Comparison
lazy from p2pfs.client.upload.plan import Plan, Way
lazy from p2pfs.client.upload.send_plan import PlanSender

SAMPLED_EVENTS, MAX_SAMPLES = 1024, 16
"""Whether a source without a previous version is new is judged by so many samples of its first entries."""
SAMPLED_SHARE = 0.02
"""The most that is hashed for that, beyond the first sample."""
BETTER_CHUNKER = "fastcdc-256KiB"


class ChangeStore:
    """One store of a file or directory."""

    def __init__(
        self, calls: Calls, deadline: Deadline, options: StoreOptions, selection: FileSelection,
        progress: OnProgress | None, on_compare: OnProgress | None, size: int | None,
    ) -> None:
        """`size` is the bytes of all files, if they are known."""
        self.calls, self.deadline, self.options, self.selection = calls, deadline, options, selection
        self.progress, self.on_compare, self.size = progress, on_compare, size

    def run(self, first: Event, rest: Iterator[Event], previous: Previous, rehash: bool) -> Stored:
        """Send what the cluster lacks. With `rehash`, no file counts as unchanged before it is read."""
        self.options = self.options._replace(hash=previous.hash)
        chosen, keeps_attributes = profile(previous.chunker, previous.hash), self.selection.keeps_attributes
        known, is_scanned = KnownFiles(first.path, chosen, keeps_attributes, rehash), False
        try:
            with FileHasher(chosen) as hasher:
                head = [first, *itertools.islice(rest, SAMPLED_EVENTS)]
                events, is_local = itertools.chain(head, rest), self.calls.pool.is_local
                if is_local:
                    is_new = not any(known.link(file.path, file.info) for file in head if file.size and file.info)
                else:
                    is_new = previous.cid is None and self._seems_new(head, hasher)
                if is_new:
                    stored = send_scanned(
                        self.calls, events, self.options, self.deadline, self.progress, self.selection, self.size, known
                    )
                    is_scanned = True
                    return stored
                # A local node takes a file in less time than hashing it and asking for it would need.
                plan = Plan(hasher, known, self.selection, 0 if is_local else math.inf)
                with _needing_space(), contextlib.closing(plan):
                    plan.scan(events, self._read_counter())
                    is_scanned = True
                    return self._carry_out(plan, previous.cid, known if is_local else None)
        finally:
            known.close(is_scanned)

    def _seems_new(self, events: Sequence[Event], hasher: FileHasher) -> bool:
        """Ask for a few leaves. The first is among them, which an interrupted store has sent first."""
        files, leaves = [event for event in events if event.size], list[CID]()
        ends = list(itertools.accumulate(file.size for file in files))
        leaf_bytes, hashed = hasher.profile.max_leaf_bytes, 0
        # Boundaries that follow the content take a leaf or two to fall into step.
        window = leaf_bytes if hasher.profile.is_fixed else 3 * leaf_bytes
        for number in range(MAX_SAMPLES if files else 0):
            position = int(ends[-1] * (number * 0.618 % 1))  # evenly spread, wherever this stops
            file = files[index := bisect.bisect_right(ends, position)]
            start = (position - ends[index] + file.size) // leaf_bytes * leaf_bytes
            leaves += self._sample(hasher, file, start, stop := min(file.size, start + window))
            if (hashed := hashed + stop - start) > SAMPLED_SHARE * ends[-1]:
                break
        return missing(self.calls, self.deadline, leaves) == set(leaves)

    def _sample(self, hasher: FileHasher, file: Event, start: int, stop: int) -> list[CID]:
        assert file.info is not None
        leaves: list[CID] = []
        attributes = stat_attributes(file.info).encode() if self.selection.keeps_attributes and not start else b""
        with contextlib.suppress(errors.NotFound, errors.Refused), opened(file.path) as fd:
            link = hasher.link(fd, file.path, start, stop, attributes, lambda leaf: leaves.append(leaf.cid))
            return leaves or [link.cid]
        return []

    def _read_counter(self) -> Callable[[int], None]:
        done = 0

        def count(length: int) -> None:
            nonlocal done
            done += length
            self.deadline.wait_s()
            if self.on_compare is not None:
                self.on_compare(Progress(done, self.size))

        return count

    def _carry_out(self, plan: Plan, previous: CID | None, known: KnownFiles | None) -> Stored:
        skipped = len(self.selection.skipped)
        for is_deep in (False, True):
            plan.start_over(Way.UNDECIDED, None if is_deep else previous)
            comparison = Comparison(self.calls, self.deadline, plan, is_deep)
            comparison.decide_entries()
            if not self.calls.pool.is_local:
                comparison.decide_files()
            with contextlib.suppress(errors.Stale):
                stored = self._send(plan, known)
                is_wasteful = plan.profile.is_fixed and comparison.shifted_bytes > plan.size / 2
                return stored._replace(better_chunker=BETTER_CHUNKER if is_wasteful else None)
            del self.selection.skipped[skipped:]
        plan.start_over(Way.SENT)
        return self._send(plan, known)

    def _send(self, plan: Plan, known: KnownFiles | None) -> Stored:
        options, selection = self.options, self.selection
        with open_store(self.calls, options, self.deadline, self.progress, selection, plan.size, known) as out:
            PlanSender(out, plan, selection).send()
            return out.finish(options, selection, plan.root.path)


@contextlib.contextmanager
def _needing_space() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise errors.NoSpace(f"cannot keep the list of the files to store: {error}; set TMPDIR") from error
