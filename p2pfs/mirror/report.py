"""Describes mirrors for `status`, the metrics and `mirror ls`."""

import contextlib
import functools
from collections.abc import Iterator, Mapping

from p2pfs import errors, metrics
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import BUCKET
from p2pfs.formats.problems import Advice, Problem, printable_text
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.rows import MAX_SEQ, MIRROR, Row, value_of
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_reader import MirrorView, as_of_text
from p2pfs.mirror.feed_verbs import MAX_ONLY, MAX_ONLY_CHARS, Coverage
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.records import FOLLOWER, RETAINED, Follower, load_record
from p2pfs.mirror.source_interface import Source
from p2pfs.mirror.verbs import MirroredBy, MirrorEntry, MirrorState
from p2pfs.restore import ledger_merge
from p2pfs.restore.pin_rows import PIN

MAX_LAG_S = 3600.0
"""A copy is a problem once it is this much older than three of its intervals."""
_UNFINISHED = {"adopting": "add --adopt", "promoting": "promote", "removing": "rm --force"}


def state_of(view: MirrorView) -> MirrorState:
    """Describe a mirror."""
    mirror, progress, totals = view.mirror, view.progress, view.totals()
    omitted = *progress.omitted, *(
        f"{it!r}, which matches nothing" for it in mirror.only if mirror.state == "following" and progress.complete_ms
        and not (split_name(it)[0] in view.buckets if it.startswith(SCHEME) else totals.pins)
    )
    return MirrorState(
        mirror.name, mirror.source, mirror.state, progress.complete_ms / 1000 or None, totals.objects, totals.pins,
        totals.bytes, totals.retained, sum(totals.failed.values()), progress.received_bytes, progress.repaired,
        view.has_alert, progress.error, omitted, mirror.retain_s, mirror.interval_s, mirror.rate, mirror.only,
    )


def read_states(reader: LedgerReader) -> list[MirrorState]:
    """Describe all mirrors. This blocks on the disk."""
    with reader.read_transaction():
        return [state_of(MirrorView(lambda query: query(reader), it.row_key.key)) for it in all_rows(reader, MIRROR)]


def mirror_states(site: MirrorSite) -> list[MirrorState]:
    """Describe all mirrors, or none while this node's ledger cannot be read."""
    with contextlib.suppress(errors.Unready):
        return site.ledger.raft_node.read(read_states)
    return []


def mirrored_by(site: MirrorSite) -> list[MirroredBy]:
    """Return the last report under each name, unless its certificate is revoked."""
    with contextlib.suppress(errors.Unready):
        rows = site.ledger.raft_node.read(lambda it: list(all_rows(it, FOLLOWER)))
        revoked = site.cluster.membership.revoked
        reports = sorted(load_record(Follower, it) for it in rows if it.row_key.key not in revoked)
        return [
            MirroredBy(it.name, it.complete_ms / 1000, condition=it.condition or None, only=it.only)
            for it in {it.name: it for it in reports}.values()
        ]
    return []


def tell_source(source: Source, view: MirrorView, now_ms: int, fault: str = "") -> None:
    """Report a copy to its source, which would otherwise take every mirror for a whole and current one."""
    totals, complete_ms = view.totals(), view.progress.complete_ms
    is_short = not complete_ms or any(totals.failed.values())
    condition = fault or ("incomplete" if is_short else "complete" if totals.objects or totals.pins else "empty")
    only = tuple(printable_text(it)[:MAX_ONLY_CHARS] for it in view.mirror.only[:MAX_ONLY])
    source.report(max(0, now_ms - complete_ms) if complete_ms else MAX_SEQ, Coverage(condition, only))


def mirror_problems(site: MirrorSite, stopped: Mapping[str, str]) -> list[Problem]:
    """Return the problems of all mirrors. `stopped` has errors that the ledger may lack."""
    now = site.clock.now_ms() / 1000
    return [
        Problem("degraded", f"the mirror {it.name} {text}", (Advice("inspect"),))
        for it in mirror_states(site)
        for text in _faults(it._replace(error=stopped.get(it.name, it.error)), now)
    ]


def _faults(it: MirrorState, now: float) -> Iterator[str]:
    if it.state in _UNFINISHED:
        yield f"is {it.state}; if `p2pfs-cli mirror {_UNFINISHED[it.state]}` was interrupted, run it again"
    if it.state != "following":
        return
    if it.has_alert:
        yield (
            "saw a mass deletion at its source, or a rule that causes one, so nothing expires; see "
            f"`p2pfs-cli mirror ls --removed {it.name}` and `p2pfs-cli mirror promote --dry-run {it.name}`, "
            f"and only if that was intended, run `p2pfs-cli mirror ack {it.name}`"
        )
    if it.error:
        yield f"has stopped, and keeps trying: {it.error}"
    if it.failed:
        yield f"could not copy everything, and keeps trying; `p2pfs-cli mirror ls {it.name}` lists the reasons"
    if it.complete is None and not (it.error or it.failed):
        yield "has not finished its first copy"
    elif it.complete and now - it.complete > MAX_LAG_S + 3 * it.interval_s:
        yield f"is complete only up to {as_of_text(int(1000 * it.complete))}"


def refresh_mirror_gauges(site: MirrorSite) -> None:
    """Export the state of each mirror that follows its source, and of those that follow this cluster."""
    states, followers = mirror_states(site), mirrored_by(site)
    gauges = metrics.MIRROR_COMPLETE, metrics.MIRROR_FAILED, metrics.MIRROR_ALERT
    for gauge in (*gauges, metrics.MIRRORED):
        gauge.clear()
    for it in states:
        if it.state == "following":
            for gauge, value in zip(gauges, (it.complete or 0, it.failed, it.has_alert), strict=True):
                gauge.labels(it.name).set(value)
    for follower in followers:
        metrics.MIRRORED.labels(follower.name).set(follower.complete)


def entry(outcome: str, row: Row, reason: str = "") -> MirrorEntry:
    """Describe a row of the source."""
    return MirrorEntry(outcome, *ledger_merge.describe(row), cid=value_of(row).get("cid", ""), reason=reason)


def failed_entries(view: MirrorView) -> Iterator[MirrorEntry]:
    """Yield what could not be copied."""
    return (entry("failed", Row(row_key, 0, None), reason) for row_key, reason in view.failures())


def copied_entries(view: MirrorView) -> Iterator[MirrorEntry]:
    """Yield the buckets, access keys and pins."""
    groups = [(kind, "") for kind in (BUCKET, *KEY_KINDS)] + [(PIN, it) for _, it in view.groups(PIN)]
    return (entry("copied", row) for group in groups for row in view.scan(*group))


def retained_entries(view: MirrorView) -> Iterator[MirrorEntry]:
    """Yield what the source has replaced or deleted, each with a time as of which it was still there."""
    checkpoint_before = functools.lru_cache(1024)(view.checkpoint_before)
    for row, epoch in map(point_in_time.unwrap, view.own_rows(RETAINED)):
        if (state := checkpoint_before(epoch)) and state.epoch >= value_of(row).get("arrived", 0):
            yield entry("retained", row, f"last in the state of {as_of_text(state.at_ms)}")
        else:
            yield entry("retained", row, "in no state")
