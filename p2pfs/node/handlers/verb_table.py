"""Maps each wire verb to its handler. The server checks the rights listed in `core.protocol.verbs.VERBS`."""

from __future__ import annotations

import functools
from collections.abc import Callable

from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers import (
    access_keys,
    backup,
    bucket_parity,
    can_stop,
    capacity,
    client_certificates,
    compose,
    convert,
    dashboard_stats,
    diagnostics,
    disk_requests,
    http_tokens,
    import_car,
    join,
    ledger_admin,
    link_and_snapshot,
    list_pins,
    list_versions_and_transfers,
    operator_requests,
    peer_requests,
    raft_and_ledger,
    raise_replicas,
    read_objects,
    read_requests,
    remove,
    small_objects,
    store_content,
    stripe_requests,
)
from p2pfs.node.handlers.services import Services

Handler = Callable[[Services, Session, Line], None]

HANDLERS: dict[str, Handler] = {
    "HELLO": peer_requests.hello,
    "PING": peer_requests.ping,
    "PINGREQ": peer_requests.pingreq,
    "MEMBERS": peer_requests.members,
    "LEND": peer_requests.reverse_dial,
    "HAVE": peer_requests.have,
    "PUT": peer_requests.put,
    "PLACE": stripe_requests.place,
    "PLACES": stripe_requests.place_batch,
    "LOCATE": stripe_requests.locate,
    "GET": peer_requests.get,
    "TAKE": peer_requests.get_unverified,
    "PUTS": peer_requests.put_batch,
    "GETS": peer_requests.get_batch,
    "DISCARD": peer_requests.discard,
    "PIN": peer_requests.pin,
    "DIGESTS": peer_requests.digests,
    "BUCKET": peer_requests.partition,
    "CATALOG": peer_requests.catalog_page,
    "KEEP": raft_and_ledger.raft_message,
    "LEARN": raft_and_ledger.catch_up,
    "ENTER": raft_and_ledger.propose_forwarded,
    "NEWEST": raft_and_ledger.read_index,
    "FOUND": raft_and_ledger.bootstrap_check,
    "RAFT": raft_and_ledger.raft_state,
    "HEALTH": peer_requests.health,
    "STORE": store_content.store,
    "READ": read_requests.read,
    "READS": read_requests.read_batch,
    "FETCH": read_requests.fetch,
    "POUR": read_requests.stream_to_socket,
    "LIST": read_requests.list_entries,
    "PINS": read_requests.pins,
    "PAGE": list_pins.page,
    "VERSIONS": list_versions_and_transfers.versions,
    "TRANSFERS": list_versions_and_transfers.transfers,
    "STAT": read_requests.stat,
    "EXPLAIN": read_requests.explain,
    "UNPIN": remove.unpin,
    "REMOVE": remove.remove,
    "RESTORE": remove.restore,
    "RESOLVE": read_requests.resolve_ref,
    "BLOCK": read_requests.block,
    "IMPORT": import_car.import_car,
    "EXPORT": read_requests.export,
    "SCRUB": operator_requests.scrub,
    "PEERS": read_requests.peers,
    "STATUS": read_requests.status,
    "METRICS": read_requests.metrics_text,
    "SHARDS": dashboard_stats.shards,
    "TRAFFIC": dashboard_stats.traffic,
    "ROOM": capacity.capacity,
    "DISKS": disk_requests.list_disks,
    "FACTS": diagnostics.facts,
    "AUDIT": operator_requests.audit,
    "GC": operator_requests.gc,
    "DRAIN": operator_requests.drain,
    "DISK": disk_requests.change_disk,
    "CANSTOP": can_stop.can_stop,
    "RAISE": raise_replicas.raise_replicas,
    "CONVERT": convert.convert,
    "FORGET": operator_requests.forget,
    "REVOKE": operator_requests.revoke,
    "GRANT": client_certificates.grant,
    "TOKEN": http_tokens.issue_token,
    "ADMIT": http_tokens.verify_token,
    "ROWS": raft_and_ledger.rows,
    "CHANGE": raft_and_ledger.change,
    "WRITE": small_objects.write,
    "OBJECTS": read_objects.objects,
    "LEAVES": read_objects.leaves,
    "COMPOSE": compose.compose,
    "OBJECT": link_and_snapshot.put_object,
    "SNAPSHOT": link_and_snapshot.snapshot,
    "PARITY": bucket_parity.parity,
    "KEYS": access_keys.keys,
    "SIGNER": access_keys.signer,
    "DUMP": backup.dump,
    "LOAD": backup.load,
    "CONFLICTS": ledger_admin.handle_conflicts,
    "LEADER": ledger_admin.transfer_leader,
    "ACCEPTLOSS": ledger_admin.accept_loss,
    "INVITE": join.invite,
    "JOIN": join.join,
}


def bind(services: Services) -> dict[str, Callable[[Session, Line], None]]:
    """Return the handlers bound to a node's services, for use by a server."""
    tracked = {
        name: list_versions_and_transfers.track_transfer(handler)
        if name in list_versions_and_transfers.TRANSFER_KINDS else handler
        for name, handler in HANDLERS.items()
    }
    return {name: functools.partial(handler, services) for name, handler in tracked.items()}
