"""Handles DISKS, which lists the disks of a node or the cluster, and DISK, which drains or forgets one."""

from __future__ import annotations

import os
from typing import Any

from p2pfs import errors, green
from p2pfs.core.disk_report import DiskReport, disks_from_wire, printable_text
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.dashboard_stats import is_cluster_scope, query_peers
from p2pfs.node.handlers.disk_status import own_disks, target_copies
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.stripe_capacity import require_disks_for_stripes
from p2pfs.node.transfer.progress import Work, report_progress
from p2pfs.store.disks.disk import DATA_DIR_ID
from p2pfs.store.disks.registry import DRAINED, DRAINING, DiskRecord

POLL_S = 0.2
ACTIONS = ("drain", "cancel", "forget")
STUCK_STATES = ("missing", "failed", "read-only")
"""States in which a drain cannot end."""


def list_disks(services: Services, session: Session, line: Line) -> None:
    """DISKS: return this node's disks in the response, or those of all members as parts."""
    if not is_cluster_scope(line):
        session.reply(wire.dump_json({"disks": [it._asdict() for it in _local_disks(services)]}))
        return
    for disk in cluster_disks(services):
        session.part(wire.dump_json(disk._asdict()) + b"\n")
    session.reply(b"{}")


def _local_disks(services: Services) -> list[DiskReport]:
    if disks := own_disks(services):
        return disks
    me, usage = services.cluster.membership.me, services.local.usage()
    state = "failed" if me.fault else "ok" if me.has_space(wire.MAX_BLOCK) else "full"
    path = printable_text(str(services.config.node.data_dir))
    return [DiskReport(me.name, me.id, DATA_DIR_ID, path, state, me.fault, 0, usage.blocks, usage.bytes, me.free_bytes)]


def cluster_disks(services: Services) -> list[DiskReport]:
    """Return the disks of all members by node name. A member that reports none gets one row in the state `unknown`."""
    responses, unresponsive = query_peers(
        services, "DISKS", lambda body: disks_from_wire(wire.parse_json(body, dict).get("disks"))
    )
    reported = {disks[0].node_id: disks for disks in [*responses, _local_disks(services)] if disks}
    asked = {peer.member.id for peer in services.cluster.live_peers()} - unresponsive
    rows = []
    for member in services.cluster.members():
        reason = "runs an older version" if member.id in asked else "did not answer"
        unknown = DiskReport(
            member.name, member.id, "", "", "unknown", f"the node {reason if member.is_reachable else 'is dead'}",
            used_bytes=member.used_bytes, free_bytes=member.free_bytes,
        )
        rows += reported.get(member.id, [unknown])
    return rows


def change_disk(services: Services, session: Session, line: Line) -> None:
    """DISK: drain a disk of this node, cancel that, or forget the disk. With `wait`, respond when the drain ends."""
    action, name, should_wait = _read_request(session.body())
    disks = services.disk_manager.disks
    try:
        if action == "forget":
            record = services.local.run(disks.forget, name)
        else:
            if action == "drain":
                _require_enough_disks(services, name)
            record = services.local.run(disks.drain, name, action == "cancel")
    except errors.NotFound:
        _refuse_foreign_disk(services, name)
        raise
    response = _progress(services, record)
    if should_wait:
        client = Work()
        with report_progress(session, lambda: response, client.fail):
            while response["mode"] == DRAINING and response["state"] not in STUCK_STATES:
                green.sleep(POLL_S)
                client.check()
                response = _progress(services, record)
    session.reply(wire.dump_json(response))


def _read_request(body: bytes) -> tuple[str, str, bool]:
    request = wire.parse_json(body, dict)
    action, name, should_wait = request.pop("do", None), request.pop("disk", None), request.pop("wait", False)
    is_valid = action in ACTIONS and isinstance(name, str) and isinstance(should_wait, bool)
    if request or not is_valid or (should_wait and action != "drain"):
        raise errors.UsageError(f"DISK takes `do` ({', '.join(ACTIONS)}), `disk` (an id or path) and, to drain, `wait`")
    return action, name, should_wait


def _is_named(disk: DiskReport, name: str) -> bool:
    return bool(disk.id) and (name == disk.id or os.path.normpath(name) == disk.path)


def _require_enough_disks(services: Services, name: str) -> None:
    """Raise Refused if draining this disk would lower the number of replicas, or leave too few disks for a stripe."""
    disks = own_disks(services)
    if any(_is_named(it, name) and it.is_working and it.id != DATA_DIR_ID for it in disks):
        remaining, target = sum(it.is_working for it in disks) - 1, target_copies(services)
        if 0 < remaining < target:
            raise errors.Refused(
                f"this node should keep blocks on {target} disks, and only {remaining} would remain; add a disk "
                "first, or lower [cluster] replicas on every node"
            )
        require_disks_for_stripes(services, remaining)


def _refuse_foreign_disk(services: Services, name: str) -> None:
    owners = {it.node for it in cluster_disks(services) if _is_named(it, name) and it.node_id != services.cluster.id}
    if owners:
        raise errors.Refused(
            f"{printable_text(name)} is a disk of {', '.join(sorted(owners))}, not of {services.caller.name}; run the "
            "command there, or name that node with --node"
        )


def _progress(services: Services, record: DiskRecord) -> dict[str, Any]:
    disks = own_disks(services)
    disk = next((it for it in disks if it.id == record.id), DiskReport("", "", record.id, record.path, "forgotten"))
    mode = services.disk_manager.disks.registry.records.get(record.id, record).mode
    waits_for = ""
    if mode == DRAINING and disk.state not in (DRAINING, DRAINED):
        waits_for = f"the disk, which is {disk.state}"
    elif mode == DRAINING and not any(it.state == "ok" for it in disks):
        waits_for = "free space on another disk"
    return {
        "id": record.id, "path": printable_text(disk.path), "mode": mode, "state": disk.state,
        "left_blocks": disk.blocks, "left_bytes": disk.used_bytes, "waits_for": waits_for,
    }
