"""Handles DISKS, which lists disks, DISK, which changes them, and RECOVER, which reads another node's."""

from __future__ import annotations

import os
from typing import Annotated, Any, Literal, NamedTuple

from p2pfs import errors, green
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.content.progress import Work, report_progress
from p2pfs.disks.disk_report import DiskReport, printable_text
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID
from p2pfs.disks.set.registry import DRAINED, DRAINING, DiskRecord
from p2pfs.formats.json_records import NOT_EMPTY, at_most, satisfies
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import is_cluster_scope
from p2pfs.node.recovery.foreign_disks import recover_blocks
from p2pfs.node.services import Services
from p2pfs.node.status.drain import require_disks_for_stripes
from p2pfs.protocol import wire
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import Line

POLL_S = 0.2
UPGRADE_S = 15.0
STUCK_STATES = ("missing", "failed", "read-only")
"""States in which a drain cannot end."""
MAX_PATHS = 256
_running = green.Semaphore(1)
_Path = Annotated[str, satisfies(lambda it: os.path.isabs(it) and "\0" not in it, "absolute, on the node's machine")]


class _Change(NamedTuple):
    do: Literal["drain", "cancel", "forget", "accept", "reload", "upgrade", "upgrade-node"]
    disk: str | None = None
    wait: bool = False


class _Recover(NamedTuple):
    paths: Annotated[list[_Path], NOT_EMPTY, at_most(MAX_PATHS)]


def list_disks(services: Services, session: Session, line: Line) -> None:
    """DISKS: return this node's disks in the response, or those of all members as parts."""
    if not is_cluster_scope(line):
        session.reply(wire.dump_json({"disks": [it._asdict() for it in services.disk_reports.of_node()]}))
        return
    for disk in services.disk_reports.of_cluster():
        session.part(wire.dump_json(disk._asdict()) + b"\n")
    session.reply(b"{}")


def change_disk(services: Services, session: Session, line: Line) -> None:
    """DISK: drain a disk of this node, cancel that, forget or accept it; reload; upgrade all. `wait` is for a drain."""
    action, name, should_wait = wire.decode_options(_Change, session.body())
    if should_wait and action != "drain":
        raise errors.UsageError("`wait` applies only to a drain")
    if (name is None) != action.startswith(("upgrade", "reload")):
        raise errors.UsageError("`disk` is required, except for a reload or an upgrade, which apply to all disks")
    if name is None:
        result = _reload(services, session) if action == "reload" else _upgrade(services, action == "upgrade")
        session.reply(wire.dump_json(result))
        return
    disks = services.disk_manager.disks
    try:
        if action in ("forget", "accept"):
            record = services.local.run(disks.forget if action == "forget" else disks.accept, name)
        else:
            if action == "drain":
                _require_enough_disks(services, name)
            record = services.local.run(disks.drain, name, action == "cancel")
    except errors.NotFound:
        _refuse_foreign_disk(services, name)
        raise
    services.metadata_copy.await_settings()
    response = _progress(services, record)
    if should_wait:
        client = Work()
        with report_progress(session, lambda: response, client.fail):
            while response["mode"] == DRAINING and response["state"] not in STUCK_STATES:
                green.sleep(POLL_S)
                client.check()
                response = _progress(services, record)
    session.reply(wire.dump_json(response))


def _reload(services: Services, session: Session) -> dict[str, Any]:
    """Unlike SIGHUP, this tells when it has ended, and how. The response is what `disk add` has to know."""
    if Right.LOCAL not in session.peer.rights:
        raise errors.Forbidden("this works only on the node's own machine; run it there, with sudo")
    with report_progress(session, dict, Work().fail):  # a disk that hangs delays it
        if failure := services.reload():
            raise errors.ConfigError(f"the node cannot reload: {failure}. Correct that, and try again")
        services.metadata_copy.await_settings()
    services.disk_manager.notice_changes()  # so that the next STATUS has the work that follows
    services.disk_reports.hardware.disks_changed.set()
    config, records = services.config, services.disk_manager.disks.registry.records
    return {
        "listed": list(dict.fromkeys(map(str, config.storage.disks))), "file": str(config.disks_file or ""),
        "known": [{"id": it.id, "path": it.path, "mode": it.mode} for it in records.values()],
        "uid": os.geteuid(), "gid": os.getegid(), "reserve_bytes": config.storage.reserve_free,
    }


def _upgrade(services: Services, with_peers: bool) -> dict[str, Any]:
    """The format is each node's own affair, so a member that fails holds up no other."""
    def ask(peer: PeerClient) -> None:
        body = wire.dump_json({"do": "upgrade-node"})
        peer.call("bulk", lambda it: it.request("DISK", body=body, first_byte_s=UPGRADE_S), UPGRADE_S)

    cluster = services.cluster
    services.local.run(services.disk_manager.disks.allow_packs)
    services.raft_node.format_upgraded()
    services.metadata_copy.await_settings()
    cluster.membership.report_cuts(allows=True)
    services.gossip.announce()  # a `convert` may follow at once
    others = [it for it in cluster.members() if with_peers and it.id != cluster.id]
    responses = cluster.ask_peers(ask, UPGRADE_S, [it.id for it in others if it.is_reachable])
    upgraded = sorted(map(cluster.name_of, responses.results))
    if paths := services.disk_manager.disks.without_packs():
        raise errors.NoSpace(
            f"the new marker is not written yet on {', '.join(paths)} of {services.caller.name}; it needs some free "
            "space and inodes there (`df`, `df -i`)" + f"; upgraded: {', '.join(upgraded)}" * bool(upgraded)
        )
    failed = [it for it in others if it.id not in responses.results]
    return {
        "upgraded": sorted([services.caller.name, *upgraded]),
        "failed": {it.name: printable_text(str(responses.failures.get(it.id, "it is down"))) for it in failed},
    }


def _is_named(disk: DiskReport, name: str) -> bool:
    return bool(disk.id) and (name == disk.id or os.path.normpath(name) == disk.path)


def _require_enough_disks(services: Services, name: str) -> None:
    """Raise Refused if draining this disk would lower the number of replicas, or leave too few disks for a stripe."""
    disks = services.disk_reports.own()
    if any(_is_named(it, name) and it.is_working and it.id != DATA_DIR_ID for it in disks):
        remaining, target = sum(it.is_working for it in disks) - 1, services.disk_reports.target_copies()
        if 0 < remaining < target:
            raise errors.Refused(
                f"this node should keep blocks on {target} disks, and only {remaining} would remain; add a disk "
                "first, or lower [cluster] replicas or parity on every node"
            )
        require_disks_for_stripes(services, remaining)


def _refuse_foreign_disk(services: Services, name: str) -> None:
    disks = services.disk_reports.of_cluster()
    owners = {it.node for it in disks if _is_named(it, name) and it.node_id != services.cluster.id}
    if owners:
        raise errors.Refused(
            f"{printable_text(name)} is a disk of {', '.join(sorted(owners))}, not of {services.caller.name}; run the "
            "command there, or name that node with --node"
        )


def _progress(services: Services, record: DiskRecord) -> dict[str, Any]:
    disks, unlisted = services.disk_reports.of_node(), "ok" if record.id == DATA_DIR_ID else "forgotten"
    disk = next((it for it in disks if it.id == record.id), DiskReport("", "", record.id, record.path, unlisted))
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


def recover_disks(services: Services, session: Session, line: Line) -> None:
    """RECOVER: walk all pins and objects, and store the blocks that are on these disks and on no member."""
    paths = wire.decode_options(_Recover, session.body()).paths
    if not _running.acquire(timeout=0):
        raise errors.Refused("this node is reading other disks already; try again when that has ended")
    try:
        result = recover_blocks(services, session, paths)
    finally:
        _running.release()
    session.reply(wire.dump_json(result))
