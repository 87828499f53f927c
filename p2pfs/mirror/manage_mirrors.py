"""Creates and changes mirrors, and passes operators' requests to the node that runs them."""

import contextlib
import json
import re
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.buckets.mirror_write_guard import MIRROR_ORIGIN, claim_key
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import bucket_row_key, dump_value
from p2pfs.ledger.bulk import retry
from p2pfs.ledger.rows import ABSENT, MAX_VALUE_BYTES, MIRROR, Row, RowKey, Txn, value_of
from p2pfs.mirror.cluster_follower import ClusterSource
from p2pfs.mirror.cluster_link import ClusterLink
from p2pfs.mirror.copy_reader import MirrorView
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.records import PROGRESS, Mirror, Progress, Requests, dump_record, load_record
from p2pfs.mirror.source_interface import Source
from p2pfs.mirror.source_rows import standby_settings
from p2pfs.mirror.verbs import Command
from p2pfs.net.tls import PeerIdentity
from p2pfs.restore.ledger_merge import Scope
lazy from p2pfs.mirror.s3.follower import S3Source
lazy from p2pfs.mirror.s3.http_client import Server

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
RETAIN_S = 30 * 86400.0
CLUSTER_INTERVAL_S, S3_INTERVAL_S = 10.0, 900.0
"""A round with an S3 server lists everything."""
MIN_RATE = 128 * 1024
"""At a lower rate, the source would take its reader for stalled."""


def open_source(site: MirrorSite, mirror: Mirror) -> Source:
    """Prepare the connections to a mirror's source. Raises UsageError, Refused."""
    try:
        secret = Row(mirror.row_key, 0, dump_value({"secret": mirror.credentials}))
        credentials = json.loads(site.access_keys.decrypt(secret))
    except errors.Refused:
        raise errors.Refused("its credentials were saved under an earlier cluster secret; add it again") from None
    if mirror.is_s3:
        return green.run_once("mirror", lambda: _open_s3(site, mirror, credentials))

    def refuse_member(peer: PeerIdentity) -> str | None:
        return "that is a node of this cluster" if any(it.id == peer.id for it in site.cluster.members()) else None

    return ClusterSource(ClusterLink(mirror.source, credentials, site.tls_threads, refuse_member))


def _open_s3(site: MirrorSite, mirror: Mirror, credentials: dict[str, str]) -> Source:
    """The imports would stall the hub, and cost memory that other nodes need not spend."""
    return S3Source(Server(mirror.source, credentials, site.local.run), mirror.only)


def add(site: MirrorSite, command: Command) -> None:
    """Create a mirror or change its settings, once its source has answered. Raises UsageError, Refused."""
    site.ledger.raft_cluster.ensure_ledger()
    site.ledger.proposer.refresh()
    row = site.ledger.raft_node.read(lambda it: it.row(RowKey(MIRROR, "", command.name)))
    mirror = _settings(site, command, row and load_record(Mirror, row))
    taken = []
    if row is None or command.credentials is not None or command.adopt:
        with contextlib.closing(open_source(site, mirror)) as source:
            taken = _taken_names(site, mirror, source.buckets())
    if taken and row is None and not command.adopt:
        raise errors.Refused(
            f"this cluster has buckets that the source has too: {', '.join(taken[:10])}; select others, or let --adopt "
            "replace their content with the source's"
        )
    rows = {mirror.row_key: dump_record(mirror)}
    if row is None:
        rows[RowKey(mirror.kind(PROGRESS))] = dump_record(Progress(mirror.created_ms))
    change = Txn(tuple(rows.items()), ((mirror.row_key, row.seq if row else ABSENT),), origin=MIRROR_ORIGIN)
    if isinstance(site.ledger.proposer.commit(change), RowKey):
        raise errors.Unready(f"the mirror {mirror.name} was changed meanwhile; try again")
    if command.adopt:
        _adopt(Copy(site, mirror.name), taken)
    site.ledger.proposer.sync()


def _settings(site: MirrorSite, command: Command, old: Mirror | None) -> Mirror:
    if not NAME.fullmatch(command.name):
        raise errors.UsageError(f"{command.name[:80]!r} cannot be a mirror's name: up to 63 letters, digits and . _ -")
    if command.credentials is None and (old is None or old.source != command.source):
        raise errors.UsageError("a new source needs --credentials")
    if command.rate and command.rate < MIN_RATE:
        raise errors.UsageError(f"the rate must be at least {MIN_RATE // 1024} KiB a second, or 0 for no limit")
    if old and old.state != ("adopting" if command.adopt else "following"):
        raise errors.Refused(f"the mirror {old.name} exists, and is {old.state}; choose another name")
    for it in command.only or ():
        scope = Scope.parse(it) if it.lower().startswith(SCHEME) or "://" in command.source else Scope()
        if scope.prefix and command.adopt:
            raise errors.Refused("--adopt takes whole buckets: the objects outside a prefix would count as deleted")
    interval_s = S3_INTERVAL_S if "://" in command.source else CLUSTER_INTERVAL_S
    mirror = old or Mirror(
        command.name, command.source, "", site.clock.object_stamp_ms(), RETAIN_S, interval_s,
        state="adopting" if command.adopt else "following",
    )
    given = {name: getattr(command, name) for name in ("source", "retain_s", "interval_s", "rate", "only")}
    if command.credentials is not None:
        given["credentials"] = site.access_keys.encrypt(command.name, json.dumps(command.credentials))
    changed = mirror._replace(**{name: it for name, it in given.items() if it is not None})
    if changed.is_s3 != mirror.is_s3:
        raise errors.Refused("a mirror cannot change between a cluster and an S3 server; choose another name")
    if len(dump_record(changed)) > MAX_VALUE_BYTES - 100:
        raise errors.UsageError(f"the credentials and the selection take more than {MAX_VALUE_BYTES // 1024} KiB")
    return changed


def _taken_names(site: MirrorSite, mirror: Mirror, buckets: list[str]) -> list[str]:
    """Return the selected buckets of the source whose names this cluster uses for its own."""
    names = [it for it in buckets if mirror.selects(bucket_row_key(it))]
    found = site.ledger.raft_node.read(lambda it: it.rows_at([*map(bucket_row_key, names), *map(claim_key, names)]))
    return [it for it in names if bucket_row_key(it) in found and claim_key(it) not in found]


def _adopt(copy: Copy, buckets: list[str]) -> None:
    """Make existing buckets the first state of the copy. Only an operator does this, never the source."""
    for name in buckets:
        if row := copy.row(bucket_row_key(name)):
            copy.commit({
                claim_key(name): dump_value({"mirror": copy.mirror.name}),
                copy.mirror.local_key(row.row_key): row.value, row.row_key: standby_settings(value_of(row)),
            }, [row, Row(claim_key(name), ABSENT, None)])
            copy.buckets.add(name)
    copy.end_round(copy.mirror.created_ms, None)
    copy.change_settings(state="following")


def request(site: MirrorSite, name: str, change: Callable[[Requests, Progress], Requests]) -> Requests:
    """Change what is asked of a mirror, and return the result. Raises NotFound, Refused."""
    def plan() -> tuple[Requests, Txn]:
        site.ledger.proposer.refresh()
        view = MirrorView(site.ledger.raft_node.read, name)
        view.require_state("following")
        row = view.row(view.requests_key)
        requests = change(load_record(Requests, row), view.progress)
        seen = (view.requests_key, row.seq if row else ABSENT), (view.mirror.row_key, view.seen[view.mirror.row_key])
        return requests, Txn(((view.requests_key, dump_record(requests)),), seen)

    return retry(
        plan, lambda it: not isinstance(site.ledger.proposer.commit(it[1]), RowKey),
        lambda: errors.Busy(f"too many requests for the mirror {name} at once"),
    )[0]
