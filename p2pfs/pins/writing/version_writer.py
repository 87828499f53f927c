"""The one way to add a version to a name (docs/internals/CATALOG.md#a-version-is-an-event).

**Invariant.** A write removes only versions that it had seen before it became visible, and only as it had seen them.

**Race.** A stores y with `keep=1`, and freezes. B stores x with `keep=1`, which removes y. If A looked at the name only
when it wakes, it would remove x, and nothing would be left.
"""

import contextlib
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.base.name_locks import MAX_WAIT_S, NameLocks
from p2pfs.catalog import pin_versions
from p2pfs.catalog.decider import Decider, changed_meanwhile
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.history import NO_VERSION, NONE, History, checked_tags, position_of
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.retention import Worth, beyond_newest, without_tagged
from p2pfs.cluster.hlc import COUNTER_BITS
from p2pfs.content.upload import Upload
from p2pfs.formats.redundancy import Redundancy
from p2pfs.pins.search.version_by_label import version_by_label
from p2pfs.pins.verbs import StoreOptions
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.caller import Caller
from p2pfs.protocol.rights import Right, denial_reason

MAX_EXPIRES_S = 100 * 366 * 24 * 3600
RETRY_S = 0.02


class Terms(NamedTuple):
    """What a write asks for besides its content."""

    keep: int | None = None
    tags: tuple[str, ...] = ()
    base: int | None = None
    """The position that the newest version must have, or NO_VERSION. With None, the write is unconditional."""
    is_append: bool = False
    """Whether this node has made the content from that of `base` and more bytes."""


_NO_TERMS = Terms()


class Written(NamedTuple):
    """The version that a write has added, or confirmed."""

    pin: Pin
    is_unchanged: bool


class _Seen(NamedTuple):
    """A name, as a write finds it."""

    newest: Pin | None
    last_position: int


@dataclass
class VersionWriter:
    """Adds versions. It works on the whole catalog, and checks the caller's limit itself."""

    catalog: ReplicatedCatalog
    freshness: Freshness
    decider: Decider
    versions: Versions
    _locks: NameLocks = field(default_factory=NameLocks)

    def terms_of(self, options: StoreOptions, rights: Right) -> Terms:
        """Check the options of a store before any content is sent. Raises UsageError, Forbidden, Refused."""
        _check_retention(options, rights)
        if (options.tags or options.append or options.if_version is not None) and not (options.pinned and options.name):
            raise errors.UsageError("tags, appends and conditions need the name of a pin")
        if options.tags and (older := self.catalog.members_without_history):
            raise errors.Refused(f"tags need p2pfs 0.11 on every member; upgrade {', '.join(older)}")
        base = None
        if options.if_version is not None:
            base = NO_VERSION if options.if_version == NONE else position_of(options.if_version)
            if base is None:
                raise errors.UsageError(
                    f"{options.if_version[:80]!r} is no ID of a version; give one that ls --versions prints, or {NONE}"
                )
        return Terms(options.keep, checked_tags(options.tags), base)

    def require_no_label(self, name: str) -> None:
        """Raise Refused for a new name that means a version by its ID or tag. Readers would get it in place of that."""
        with contextlib.suppress(errors.NotFound):
            if found := version_by_label(self.catalog, name, is_exact=False, removed=False):
                raise errors.Refused(
                    f"{name[:200]!r} means a version of {found.pin.name!r}, which never changes; choose another name"
                )

    def require_base(self, name: str, terms: Terms) -> None:
        """Raise Changed if the condition of a write fails already, so that no content is sent in vain."""
        if terms.base is not None:
            _require_base(name, self.newest(name), terms.base)

    def add(
        self, upload: Upload, caller: Caller, drafts: list[Pin], terms: Terms = _NO_TERMS, borrows: bool = False
    ) -> list[Written]:
        """Make each draft the newest version of its name, or confirm that one if it is the same.

        Raises Changed if the condition fails, and what `Versions.commit_pins` raises.
        """
        for draft in drafts:
            caller.limit.require_write(draft.name)
            self.require_no_label(draft.name)
        self.freshness.catch_up()
        with self._locks.hold((draft.name for draft in drafts if draft.name), upload.ingest.check):
            seen = self.catalog.run(lambda: [self._look_at(draft) for draft in drafts])
            written = [self._event(draft, name, caller, terms) for draft, name in zip(drafts, seen, strict=True)]
            records = [version.pin for version in written]
            replaced = [
                self._replaced_by(pin, name.newest, terms, upload.policy)
                for pin, name in zip(records, seen, strict=True)
            ]
            caller.check_awaited()
            published = self._commit(upload, caller, records, terms, borrows)
            stored = {pin.key for pin in published}  # beside 0.10.0, content that comes back has its earlier key
            for older in replaced:
                others = [pin for pin in older if pin.key not in stored]
                pin_versions.remove_versions(self.catalog, others, self.versions.cluster.id)
        final = {(pin.cid, pin.name): pin for pin in published}
        return [version._replace(pin=final[version.pin.cid, version.pin.name]) for version in written]

    def try_add(self, upload: Upload, caller: Caller, draft: Pin, terms: Terms) -> Written | None:
        """Like `add`, for a draft that this node has made from `terms.base`. Returns None if that is outdated."""
        try:
            return self.add(upload, caller, [draft], terms)[0]
        except errors.Changed:
            return None

    def newest(self, name: str) -> Pin | None:
        """Return the version on which a write would build."""
        self.freshness.catch_up()
        return self.versions.newest(name)

    def next_position(self, after: int) -> int:
        """Return the position for a new version. Chance keeps apart those of nodes that cannot reach each other."""
        return max(self.catalog.stamp(), after + 1) + random.getrandbits(COUNTER_BITS)

    def now_s(self) -> int:
        """Return the date for a new version or a confirmation."""
        return self.catalog.clock.stamp_ms() // 1000

    def _look_at(self, draft: Pin) -> _Seen:
        """Runs in the catalog's thread. Pins without a name have no history: each CID stands alone."""
        catalog = self.catalog.catalog
        if not draft.name:
            return _Seen(catalog.find_content(draft.cid, ""), NO_VERSION)
        return _Seen(catalog.find_name(draft.name), catalog.last_position(draft.name))

    def _event(self, draft: Pin, seen: _Seen, caller: Caller, terms: Terms) -> Written:
        newest, now_s = seen.newest, self.now_s()
        draft = draft._replace(origin=self.versions.cluster.id, removed=False)
        if terms.base is not None:
            _require_base(draft.name, newest, terms.base)
        if newest is not None and _is_unchanged(newest, draft, terms.tags):
            stays_append = terms.is_append and newest.is_append  # the next append must spare what was stored whole
            history = newest.with_history(confirmed=max(now_s, newest.confirmed), is_append=stays_append).history
            notes = newest.notes if draft.name else draft.notes
            return Written(draft._replace(created=newest.created, notes=notes, history=history), is_unchanged=True)
        position = self.next_position(seen.last_position)
        history = History(
            serial=position if draft.name else 0, position=position, revision=0, confirmed=now_s,
            base=newest.position if newest else NO_VERSION, is_append=terms.is_append, tags=terms.tags,
            author=caller.author,
        )
        return Written(draft._replace(created=now_s, history=history), is_unchanged=False)

    def _commit(self, upload: Upload, caller: Caller, records: list[Pin], terms: Terms, borrows: bool) -> list[Pin]:
        is_accepted = False

        def decide(final: list[Pin]) -> None:
            nonlocal is_accepted
            if terms.base is not None:
                (record,) = final
                self.decider.propose(record, terms.base)
                is_accepted = True

        try:
            return self.versions.commit_pins(upload, records, caller.rights, borrows, decide)
        except errors.TooFewNodes:
            if not is_accepted:
                raise
            # Its usual advice is to try again, which would append the same bytes twice.
            raise errors.DeadlinePassed(
                f"too few nodes took this version of {records[0].name[:200]!r}, but it may have been stored; check "
                "that before you try again"
            ) from None

    def _replaced_by(self, pin: Pin, previous: Pin | None, terms: Terms, policy: Redundancy) -> list[Pin]:
        """Return the versions that go once this one is stored, newest first."""
        replaced = []
        if terms.is_append and previous is not None and _contains(pin, policy, previous):
            replaced.append(previous)
        if terms.keep is not None:
            skipped = {pin.key, *(older.key for older in replaced)}
            others = (older for older in pin_versions.live(self.catalog, pin.name) if older.key not in skipped)
            versions = [pin, *(older for older in others if older.position < pin.position)]
            beyond = (older for older in beyond_newest(versions, terms.keep) if Worth.of(older) <= Worth.of(pin))
            replaced += without_tagged(beyond, versions)
        return replaced


def until_accepted(attempt: Callable[[], Written | None]) -> Written:
    """Repeat a write that returns None when another node was first. Raises Busy if that goes on for minutes."""
    deadline = time.monotonic() + MAX_WAIT_S
    while (written := attempt()) is None:
        if time.monotonic() > deadline:
            raise errors.Busy("other writers keep changing this name, so nothing was stored; try again")
        green.sleep(random.uniform(0, RETRY_S))
    return written


def _require_base(name: str, newest: Pin | None, base: int) -> None:
    if (newest.position if newest else NO_VERSION) != base:
        raise changed_meanwhile(name, base)


def _is_unchanged(newest: Pin, draft: Pin, tags: tuple[str, ...]) -> bool:
    """A draft without notes, such as that of an import, says nothing against those of the newest version."""
    if newest.cid != draft.cid or not set(tags) <= set(newest.tags):
        return False
    if draft.notes is None or not draft.name:
        return True
    return newest.notes is not None and newest.notes._replace(sequence=0) == draft.notes._replace(sequence=0)


def _contains(pin: Pin, policy: Redundancy, previous: Pin) -> bool:
    """Return whether an append makes the append before it needless. Removing that then takes no right to remove.

    It has all the earlier bytes. It must also keep them as long and as safely.
    """
    if previous.key == pin.key or not previous.is_append or previous.tags:
        return False
    if pin.expires is not None and (previous.expires is None or pin.expires < previous.expires):
        return False
    return policy == Protection.of(previous).policy


def _check_retention(options: StoreOptions, rights: Right) -> None:
    count, expires_s = options.keep, options.expires_s
    if not options.pinned and (count, expires_s) != (None, None):
        raise errors.UsageError("keep and expiry apply only to pins; for objects, set lifecycle rules")
    if count is not None:
        if count < 1 or not options.name:
            raise errors.UsageError(f"keep = {count}: keep must be at least 1, and requires a name")
        if denial := denial_reason(Right.ADMINISTER, rights):
            raise errors.Forbidden(f"STORE with keep removes older versions and {denial}")
    if expires_s is not None and not 0 < expires_s <= MAX_EXPIRES_S:
        raise errors.UsageError(f"expires_s = {expires_s}: must be a number of seconds, at most 100 years")
