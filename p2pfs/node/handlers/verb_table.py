"""Maps each wire verb to its handler. The server checks the rights listed in `protocol.verbs.VERBS`."""

from __future__ import annotations

import functools
from collections.abc import Callable

from p2pfs.net.server import Session
from p2pfs.node.handlers.access import access_keys, client_certificates, http_tokens, join, master_keys, share_links
from p2pfs.node.handlers.admin import (
    accept,
    alerts,
    audit_scrub_gc,
    backup,
    disks,
    drain_and_can_stop,
    forget_revoke,
    ledger,
    mirrors,
    status,
)
from p2pfs.node.handlers.buckets import (
    apply,
    ledger_rows,
    manage_buckets,
    read_objects,
    snapshot,
    upload_object,
    write_objects,
)
from p2pfs.node.handlers.content import change_redundancy, mirror_feed, read, stat_and_list, store, transfers
from p2pfs.node.handlers.peers import blocks, catalog, membership, raft
from p2pfs.node.handlers.pins import browse, edit_pins, folder, list_pins, remove_and_restore
from p2pfs.node.handlers.requests import Handler, naming_ref
from p2pfs.node.services import Services
from p2pfs.protocol.verbs import VERBS
from p2pfs.protocol.wire import Line

HANDLERS: dict[str, Handler] = {
    "HELLO": membership.hello,
    "PING": membership.ping,
    "PINGREQ": membership.pingreq,
    "MEMBERS": membership.members,
    "LEND": membership.reverse_dial,
    "HAVE": blocks.have,
    "PUT": blocks.put,
    "PLACE": blocks.place,
    "STOW": blocks.stow,
    "LOCATE": blocks.locate,
    "GET": blocks.get,
    "TAKE": blocks.get,
    "TAKES": blocks.get_run,
    "PUTS": blocks.put_batch,
    "GETS": blocks.get_batch,
    "DISCARD": blocks.discard,
    "PIN": catalog.pin,
    "DIGESTS": catalog.digests,
    "BUCKET": catalog.partition,
    "CATALOG": catalog.catalog_page,
    "KEEP": raft.raft_message,
    "LEARN": raft.catch_up,
    "ENTER": raft.propose_forwarded,
    "NEWEST": raft.read_index,
    "RECALL": raft.recall,
    "LINKS": share_links.links,
    "FOUND": raft.bootstrap_check,
    "RAFT": raft.raft_state,
    "KEYRING": master_keys.keyring,
    "HEALTH": status.health,
    "STORE": store.store,
    "READ": read.read,
    "READS": read.read_batch,
    "FETCH": read.fetch,
    "POUR": read.stream_to_socket,
    "POURHEAD": read.stream_to_socket,
    "LIST": stat_and_list.list_entries,
    "PINS": list_pins.pins,
    "PAGE": list_pins.page,
    "BROWSE": browse.browse,
    "FOLDER": folder.folder,
    "REPIN": edit_pins.repin,
    "UNPINS": edit_pins.unpin_exactly,
    "VERSIONS": list_pins.versions,
    "TRANSFERS": transfers.transfers,
    "STAT": stat_and_list.stat,
    "EXPLAIN": stat_and_list.explain,
    "UNPIN": remove_and_restore.unpin,
    "REMOVE": remove_and_restore.remove,
    "RESTORE": remove_and_restore.restore,
    "READPLAIN": read.read_plain,
    "POURPLAIN": read.send_plain_directly,
    "OBJECTKEY": read.object_key,
    "STATOBJECT": stat_and_list.stat_object,
    "NOTES": stat_and_list.notes,
    "RESOLVE": stat_and_list.resolve_ref,
    "BLOCK": read.block,
    "IMPORT": store.import_car,
    "EXPORT": read.export,
    "SCRUB": audit_scrub_gc.scrub,
    "PEERS": status.peers,
    "STATUS": status.status,
    "METRICS": status.metrics_text,
    "SHARDS": status.shards,
    "TRAFFIC": status.traffic,
    "HISTORY": status.history,
    "ROOM": status.capacity,
    "DISKS": disks.list_disks,
    "FACTS": status.facts,
    "AUDIT": audit_scrub_gc.audit,
    "GC": audit_scrub_gc.gc,
    "DRAIN": drain_and_can_stop.drain,
    "DISK": disks.change_disk,
    "RECOVER": disks.recover_disks,
    "CANSTOP": drain_and_can_stop.can_stop,
    "IMPACT": forget_revoke.impact,
    "RAISE": change_redundancy.raise_replicas,
    "CONVERT": change_redundancy.convert,
    "FORGET": forget_revoke.forget,
    "REVOKE": forget_revoke.revoke,
    "GRANT": client_certificates.grant,
    "TOKEN": http_tokens.issue_token,
    "ADMIT": http_tokens.verify_token,
    "LOGOUT": http_tokens.log_out,
    "SHARES": share_links.shares,
    "SHARED": share_links.shared,
    "ROWS": ledger_rows.rows,
    "CHANGE": ledger_rows.change,
    "UPLOAD": upload_object.upload_object,
    "WRITE": write_objects.write,
    "OBJECTS": read_objects.objects,
    "LEAVES": read_objects.leaves,
    "OBJECT": write_objects.put_object,
    "OBJECTWITHKEY": write_objects.put_encrypted_object,
    "PRIVATEOBJECT": write_objects.put_private_object,
    "ENCRYPTS": manage_buckets.bucket_encrypts,
    "SNAPSHOT": snapshot.snapshot,
    "CREATEBUCKET": manage_buckets.create,
    "DELETEBUCKET": manage_buckets.delete,
    "LISTOBJECTS": read_objects.list_objects,
    "PUTOBJECTS": write_objects.put_objects,
    "PARITY": manage_buckets.parity,
    "KEYS": access_keys.keys,
    "SIGNER": access_keys.signer,
    "KMS": master_keys.kms,
    "ALERTS": alerts.alerts,
    "APPLY": apply.apply,
    "KIT": backup.handle_kit,
    "DUMP": backup.dump,
    "LOAD": backup.load,
    "MIRRORS": mirrors.handle_mirrors,
    "FOLLOW": mirror_feed.follow,
    "PULL": mirror_feed.pull,
    "CONFLICTS": ledger.handle_conflicts,
    "LEADER": ledger.transfer_leader,
    "ACCEPTLOSS": ledger.accept_loss,
    "ACCEPT": accept.accept,
    "INVITE": join.invite,
    "JOIN": join.join,
}


def bind(services: Services) -> dict[str, Callable[[Session, Line], None]]:
    """Return the handlers bound to a node's services, for use by a server."""
    tracked = {name: transfers.track_transfer(HANDLERS[name]) for name in transfers.TRANSFER_KINDS}
    tracked |= {name: transfers.track_load(tracked.get(name, HANDLERS[name])) for name in transfers.CLIENT_VERBS}
    by_ref = [name for name in HANDLERS if "ref" in dict(VERBS[name].args[:1])]
    tracked |= {name: naming_ref(tracked.get(name, HANDLERS[name])) for name in by_ref}
    checked = [name for name in HANDLERS if name not in membership.UNCHECKED_VERBS]
    tracked |= {name: membership.refusing_older(tracked.get(name, HANDLERS[name])) for name in checked}
    return {name: functools.partial(handler, services) for name, handler in (HANDLERS | tracked).items()}
