"""Handles CONVERT, which marks pins and objects for a conversion to another redundancy policy."""

from __future__ import annotations

import itertools
import time

from p2pfs import errors, green
from p2pfs.core.conversion import Backlog
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.content.redundancy_policy import may_code_now, require_capacity
from p2pfs.node.conversion.marking import mark, require_space, select, selected, still_pending
from p2pfs.node.handlers.requests import MAX_REPLICAS
from p2pfs.node.meta.pending_records import PAGE
from p2pfs.node.services import Services
from p2pfs.node.transfer.progress import Work, report_progress

POLL_S = 0.5
PAUSE_FACTOR = 5
"""A waiting request pauses for this multiple of the time that it took to count."""


def convert(services: Services, session: Session, line: Line) -> None:
    """CONVERT: mark the records. With `wait`, respond once none of them is pending."""
    policy, refs, should_wait = _read_request(session.body())
    services.anti_entropy.catch_up()
    selection = select(services, refs)
    if policy.is_coded:
        require_capacity(services, policy)
        if not may_code_now(services):
            raise errors.Refused("not every member is known to support parity; try again when all of them are up")
        services.stripes.here.record_parity()
    elif policy.replicas > (most := max(services.cluster.size, services.config.cluster.replicas)):
        raise errors.Refused(
            f"this cluster keeps at most {most} replicas; add nodes, or raise [cluster] replicas to use more disks"
        )
    else:
        require_space(services, selection, policy)
    client, changed, left = Work(), 0, Backlog()
    with report_progress(session, lambda: left.to_wire(), client.fail):
        records = selected(services, selection)
        while page := list(itertools.islice(records, PAGE)):
            client.check()
            changed += mark(services, page, policy)
        begin = time.monotonic()
        left = still_pending(services, selection)
        while should_wait and left.records:
            green.sleep(max(POLL_S, PAUSE_FACTOR * (time.monotonic() - begin)))
            client.check()
            begin = time.monotonic()
            left = still_pending(services, selection)
    session.reply(wire.dump_json({"policy": policy.title, "changed": changed, **left.to_wire()}))


def _read_request(body: bytes) -> tuple[Redundancy, list[str], bool]:
    request = wire.parse_json(body, dict)
    refs, should_wait = request.pop("refs", []), request.pop("wait", False)
    if isinstance(refs, list) and all(isinstance(it, str) for it in refs) and isinstance(should_wait, bool):
        match list(request.items()):
            case [("parity", str(code))]:
                return Redundancy.parse(code), refs, should_wait
            case [("replicas", count)] if type(count) is int and 1 <= count <= MAX_REPLICAS:
                return Redundancy.of_replicas(count), refs, should_wait
    raise errors.UsageError(f"give either parity (K+M) or replicas (1 to {MAX_REPLICAS}); optional: refs, wait")
