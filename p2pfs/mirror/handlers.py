"""Handles MIRRORS, with which operators manage this cluster's mirrors."""

import collections
import logging
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass

from p2pfs import errors, green
from p2pfs.access.node_identity import encryption_keys_of
from p2pfs.buckets.master_keys.escrow import recovery_key
from p2pfs.buckets.names import SCHEME, is_utf8
from p2pfs.config.value_types import Secret, spellings
from p2pfs.content.progress import Work, keeping_alive, report_progress
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.ledger.bulk import frozen_ledger
from p2pfs.mirror import expiry, manage_mirrors, omissions, promotion, report, restore, verbs
from p2pfs.mirror.copy_reader import MirrorView
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.promotion_effects import Effects
from p2pfs.mirror.records import Checkpoint, Progress, Requests, load_record
from p2pfs.mirror.restore import Entries
from p2pfs.mirror.verbs import Command, MirrorResult, Mirrors, MirrorState
from p2pfs.net.handler_session import Session, handles
from p2pfs.pins.versions import checked_name
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress as Transferred
from p2pfs.restore.ledger_merge import NOT_APPLIED, MergePolicy, Scope
from p2pfs.restore.pin_rows import PIN_GROUPS
from p2pfs.restore.rows import Restorer
from p2pfs.restore.verbs import DISPLACED
from p2pfs.transfers.streams import FLUSH_INTERVAL_S

log = logging.getLogger(__name__)

POLL_S = 0.05
LAST_ROUNDS = 3
"""One that was under way and the next may still find the source's last writes."""


@dataclass
class MirrorCommands:
    """Manages the mirrors that this cluster keeps."""

    site: MirrorSite

    @handles(verbs.LIST_MIRRORS)
    def list_mirrors(self, session: Session, request: None) -> Mirrors:
        """Return the state of each mirror."""
        self.site.ledger.proposer.refresh()
        return Mirrors(self.site.ledger.raft_node.read(report.read_states))

    @handles(verbs.MIRRORS)
    def run(self, session: Session, command: Command) -> MirrorResult:
        """Run a command on one mirror."""
        if not is_utf8("".join((command.name, command.source, command.target, *(command.only or ())))):
            raise errors.UsageError("names must be UTF-8")
        return _Call(self.site, session, command).run()


class _Call:
    """One command for one mirror."""

    def __init__(self, site: MirrorSite, session: Session, command: Command) -> None:
        self._site = site
        self._session = session
        self._command = command
        policy = MergePolicy(settings=command.do == "promote")  # which gives versions their earlier locks back
        self._restorer = Restorer(site.row_restores, session, policy, DISPLACED + os.urandom(4).hex())
        self._source_keys = site.local.run(encryption_keys_of, command.secrets)
        secrets = (it.reveal() for text in command.secrets for it in spellings(Secret(text)))
        self._recovery_keys = [recovery_key(it.encode()) for it in secrets]
        self._outcomes = collections.Counter[str]()
        self._as_of: float | None = None
        self._last_state: MirrorState | None = None

    def run(self) -> MirrorResult:
        actions: dict[str, Callable[[], None]] = {
            "add": self._add, "entries": self._entries, "sync": self._sync, "verify": self._verify,
            "acknowledge": self._acknowledge, "restore": self._restore, "promote": self._promote,
            "prune": self._prune, "remove": self._remove,
        }
        actions[self._command.do]()
        counts = self._outcomes
        return MirrorResult(
            self._last_state or report.state_of(self._open()), self._as_of, counts["restored"] + counts["unchanged"],
            sum(counts[it] for it in ("failed", *NOT_APPLIED)),
        )

    def _open(self) -> Copy:
        return Copy(self._site, self._command.name)

    def _send(self, entries: Entries, quiet: tuple[str, ...] = ()) -> None:
        due = time.monotonic() + FLUSH_INTERVAL_S
        for it in entries:
            self._outcomes.update([it.outcome] if it else [])
            if it and it.outcome not in quiet:
                self._session.part(wire.encode_body(it))
            elif time.monotonic() >= due:
                self._session.part(b"{}")
                due = time.monotonic() + FLUSH_INTERVAL_S

    def _add(self) -> None:
        with keeping_alive(self._session):
            try:
                manage_mirrors.add(self._site, self._command)
            except (errors.IdentityRefused, errors.ProtocolError, errors.DeadlinePassed) as error:
                raise errors.Refused(f"the source: {error}") from None  # or it would seem to concern this connection
        log.info("set up the mirror %s of %s", self._command.name, self._command.source)

    def _entries(self) -> None:
        view = self._open()
        if self._command.removed:
            self._send(report.retained_entries(view))
        else:
            self._send(report.copied_entries(view))
            self._send(report.failed_entries(view))

    def _sync(self) -> None:
        number = self._request_round()
        if self._command.wait or self._command.do == "verify":
            view = self._await_round(number)
            self._last_state = report.state_of(view)
            self._send(report.failed_entries(view))

    def _request_round(self) -> int:
        def ask(old: Requests, _: Progress) -> Requests:
            return old._replace(last=old.last + 1, verify=old.last + 1 if self._command.do == "verify" else old.verify)

        return manage_mirrors.request(self._site, self._command.name, ask).last

    def _await_round(self, number: int) -> Copy:
        view, work = self._open(), Work()
        start = view.progress.received_bytes
        with report_progress(self._session, lambda: Transferred(view.progress.received_bytes - start), work.fail):
            while view.progress.served < number:
                view.require_state("following")
                view = self._await_change(view, work)
        return view

    def _catch_up(self, copy: Copy) -> Copy:
        """Run rounds until one finds no change. Raises Refused."""
        remedy = "--skip-sync promotes the last complete state, and gives up all that the source has got since"
        for _ in range(LAST_ROUNDS):
            before, copy = copy, self._await_round(number := self._request_round())
            if copy.progress.finished < number:
                reason = copy.progress.error or "it is being repeated"
                raise errors.Refused(f"the last round has failed: {reason}. If the source is gone, {remedy}")
            if copy.progress.epoch == before.progress.epoch:
                return copy
        raise errors.Refused(f"the source keeps changing, so stop the programs that write to it; {remedy}")

    def _await_change(self, view: Copy, work: Work) -> Copy:
        """Read the mirror again once it has changed, or after a while to notice that the ledger has no leader."""
        for _ in range(int(1 / POLL_S)):
            green.sleep(POLL_S)
            work.check()
            row = view.row(view.progress_key)
            if row is None or load_record(Progress, row).served != view.progress.served:
                break
        return self._open()

    def _verify(self) -> None:
        self._sync()
        copy = self._open()
        self._send(promotion.missing_keys(copy, copy.progress.epoch, self._source_keys, self._recovery_keys))

    def _acknowledge(self) -> None:
        manage_mirrors.request(self._site, self._command.name, lambda it, now: it._replace(acknowledged=now.alerts))
        log.info("the deletions at the source of the mirror %s are acknowledged", self._command.name)

    def _choose(self, view: MirrorView, groups: tuple[str, ...] | None = None) -> int:
        command = self._command
        if command.incomplete and command.as_of_ms is None and view.mirror.state == "following":
            return view.progress.epoch
        checkpoint = view.choose(command.as_of_ms, command.incomplete, groups)
        self._as_of = checkpoint.at_ms / 1000
        return checkpoint.epoch

    def _restore(self) -> None:
        site, command = self._site, self._command
        is_bucket = command.source.startswith(SCHEME)
        if is_bucket != command.target.startswith(SCHEME) or not command.target.removeprefix(PIN_SCHEME):
            raise errors.UsageError("restore s3://BUCKET[/PREFIX] to s3://NEW_BUCKET, or a pin to a new name")
        site.ledger.proposer.refresh()
        with frozen_ledger(site.ledger.raft_node, site.local) as reader:
            view = MirrorView(lambda query: site.local.run(query, reader), command.name)
            view.require_state("following", "promoted")
            if not is_bucket:
                epoch = self._choose(view, PIN_GROUPS)
                name, new_name = (it.removeprefix(PIN_SCHEME) for it in (command.source, command.target))
                self._send(restore.restore_pin(site, view, epoch, name, checked_name(new_name)))
                return
            scope, target = Scope.parse(command.source), Scope.parse(command.target)
            if target.prefix:
                raise errors.UsageError("the target is a whole bucket; objects keep their keys")
            epoch = self._choose(view, scope[:1])
            if view.mirror.state == "promoted" and scope.bucket not in view.promoted and not command.incomplete:
                raise errors.Refused("what was changed here since the promotion is not retained; add --incomplete")
            entries = restore.restore_bucket(view, epoch, scope, target.bucket, self._restorer)
            self._send(entries, quiet=("restored", "unchanged"))

    def _promote(self) -> None:
        command, copy = self._command, self._open()
        copy.require_state("following", "promoting")
        if copy.mirror.state == "following" and command.sync and command.as_of_ms is None and not copy.has_alert:
            copy = self._catch_up(copy)
            if not command.incomplete:
                self._send(report.failed_entries(copy))
        epoch = self._promoted_epoch(copy) if copy.mirror.state == "following" else self._resumed_epoch(copy)
        effects = Effects(copy, epoch)
        self._send(effects.entries())
        if command.as_of_ms is None and copy.has_alert:
            self._send(effects.advice())
            raise errors.Refused(
                "the source has deleted much of its data, or has a rule that will; choose an earlier state with "
                f"--as-of, or if that was intended, run `p2pfs-cli mirror ack {command.name}`"
            )
        if copy.mirror.state == "following":
            self._check_omissions(copy.progress.omitted)
        self._send(promotion.missing_keys(copy, epoch, self._source_keys, self._recovery_keys, not command.dry_run))
        if command.dry_run:
            self._send(promotion.roll_back(copy, epoch, is_dry=True))
            self._send(effects.advice())
            return
        if self._outcomes["missing"] and not command.force:
            raise errors.Refused("keys are missing; --force promotes without them")
        copy.stop(state="promoting", promoted_epoch=epoch)
        log.warning("promoting the mirror %s", command.name)
        self._send(promotion.promote(self._open(), self._restorer, self._source_keys))
        self._tell_source(copy, "promoted")  # last, since a source that is gone makes it wait

    def _check_omissions(self, lines: tuple[str, ...]) -> None:
        for line in lines:
            if line.startswith(omissions.UNCONFIRMED) and not self._command.incomplete:
                raise errors.Refused(
                    f"the copy could lack {line}. Wait until MinIO has counted, or look for them as "
                    "`p2pfs-cli manual migration` says; --incomplete promotes anyway"
                )
        if not self._command.force and (unsafe := [it for it in lines if it.startswith(omissions.UNSAFE)]):
            raise errors.Refused(
                f"the copy lacks {'; '.join(unsafe)}. Change that at the source, or add --force and then change it here"
            )

    def _promoted_epoch(self, copy: Copy) -> int:
        command = self._command
        if command.as_of_ms is None and not command.incomplete and not copy.progress.complete_ms:
            raise errors.Refused(f"{command.name} has no complete state; --incomplete takes what has arrived")
        return self._choose(copy)

    def _resumed_epoch(self, copy: Copy) -> int:
        epoch = copy.mirror.promoted_epoch
        if self._command.as_of_ms is not None and self._choose(copy) != epoch:
            raise errors.Refused("the promotion of another state has begun; finish it without --as-of")
        if row := copy.row(copy.checkpoint_key(epoch)):
            self._as_of = load_record(Checkpoint, row).at_ms / 1000
        return epoch

    def _prune(self) -> None:
        command, copy = self._command, self._open()
        copy.require_state("promoted")
        if command.as_of_ms is not None:
            checkpoint = copy.choose(command.as_of_ms, is_incomplete=True)
        elif (promoted := copy.checkpoint_before(copy.mirror.promoted_epoch + 1)) is not None:
            checkpoint = promoted
        else:
            raise errors.NotFound(f"the history of {command.name} has expired")
        self._as_of = checkpoint.at_ms / 1000
        self._send(expiry.prune(copy, checkpoint) if command.force else expiry.refuse_to_prune(copy, checkpoint))

    def _remove(self) -> None:
        copy = self._open()
        state = self._last_state = report.state_of(copy)
        if state.state in ("promoted", "removing"):
            if state.retained and not (self._command.force or self._command.discard_copy):
                raise errors.Refused(f"this would delete the mirror's history ({state.retained}); --force does so")
        elif (state.objects or state.pins or state.retained) and not self._command.discard_copy:
            raise errors.Refused(
                f"{state.name} is not promoted, so this would delete its objects ({state.objects}), pins "
                f"({state.pins}) and history ({state.retained}). `p2pfs-cli mirror promote {state.name}` keeps them, "
                f"and --discard-copy deletes them. Its buckets: {', '.join(sorted(copy.buckets)[:10]) or 'none'}"
            )
        self._send(expiry.check_unlocked(copy))
        copy.stop(state="removing")
        log.warning("removing the mirror %s", state.name)
        if state.state == "following":
            self._tell_source(copy, "removed")
        self._send(expiry.remove(self._open()))

    def _tell_source(self, copy: Copy, ending: str) -> None:
        if not copy.mirror.is_s3:
            with suppress(errors.Refused), closing(manage_mirrors.open_source(self._site, copy.mirror)) as source:
                report.tell_source(source, copy, self._site.clock.now_ms(), ending)
