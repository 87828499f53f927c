"""Turns a REF into the target of a share link, and finds a visitor's path inside a target.

A target records which pin or bucket the REF meant. It is never resolved as a REF again, because names that are stored
later could give that REF another meaning.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access.revoker import Revoker
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.encryption import is_customer
from p2pfs.buckets.names import SCHEME, is_utf8, split_name
from p2pfs.buckets.rows import OBJECT, object_of
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.source_notes import SourceNotes, covers
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import RowKey, prefix_end
from p2pfs.net.client_connection import Connection
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.protocol import wire
from p2pfs.protocol.limits import Limit
from p2pfs.shares.dead_links import LINKS, LinkIndex, index_links
from p2pfs.shares.share_links import (
    BUCKET,
    CONTENT,
    KIND,
    NAMES,
    PIN,
    SEND_LINKS,
    SentLink,
    Target,
    folders_of,
    no_such_file,
)
from p2pfs.shares.verbs import Opened

log = logging.getLogger(__name__)


@dataclass
class Targets:
    """Looks up what links open, and ends those that open nothing."""

    cluster: Cluster
    freshness: Freshness
    raft_node: RaftNode
    objects: Objects
    revoker: Revoker
    fetcher: Fetcher
    stripes: StripeStore
    reader: Reader
    catalog: ReplicatedCatalog
    resolver: Resolver

    def target_of(self, ref: str, is_limited: bool = False) -> Target:
        """Return the target that a REF means now. Raises NotFound, and UsageError if it cannot be shared.

        The link of a caller who `is_limited` must not tell whether others have stored the same content.
        """
        spelled, ref = ref, ref.removeprefix(PIN_SCHEME)
        if not ref.removeprefix(SCHEME).strip("/"):
            raise errors.UsageError("name a file, a folder or a bucket; one link cannot open everything")
        try:
            resolved = self.resolver.find(spelled)
        except (errors.NotFound, errors.Unavailable):
            if folder := self._folder_target(spelled):
                return folder
            raise
        if resolved.row_key is not None:
            return self._object_target(ref, resolved.row_key)
        if self.resolver.is_encrypted_pin(resolved):
            raise errors.Encrypted.by_client(ref)
        kind = self.reader.entry(resolved.cid).type
        if kind == "file" and ref.endswith("/") and (folder := self._folder_target(spelled)):
            return folder
        if kind not in ("file", "directory"):
            raise errors.UsageError(f"{ref!r} is a {kind}; only files and folders can be shared")
        return self._stored_target(ref, resolved, kind == "directory", is_limited)

    def _stored_target(self, ref: str, resolved: ResolvedRef, is_folder: bool, is_limited: bool) -> Target:
        names = [name.decode("utf-8", "surrogateescape") for name in resolved.path]
        path = "/".join([*names, ""] if is_folder else names)
        pin, root = resolved.root_pin, resolved.trail[0]
        are_all_upgraded = not self.catalog.members_without_history  # 0.10.0 opens no link that has more fields
        if pin is not None and f"{ref}/".startswith(f"{pin.name}/"):
            target = Target(PIN, pin.name, path, is_folder)
            seen = max(record.stamp for record in (pin, *self.catalog.run(self.catalog.catalog.removed_after, pin)))
            return target._replace(shown=pin.position, seen=seen) if are_all_upgraded else target
        is_bound = is_limited or (pin is not None and are_all_upgraded)
        if (pin := pin or Lookup(self).pin_of(root, None)) is None:
            raise errors.UsageError(f"no pin has the CID {root}; give its name, or a pin's CID and the path inside it")
        return Target(CONTENT, str(root), path, is_folder, pin=pin.name if is_bound else None)

    def _object_target(self, ref: str, row_key: RowKey) -> Target:
        bucket, key = split_name(ref)
        if row_key != RowKey(OBJECT, bucket, key):
            raise errors.UsageError(
                "a link shows the newest version of an object; copy this version to a name of its own"
            )
        target = Target(BUCKET, bucket, key, key.endswith("/"), self.objects.bucket(bucket).at)
        try:
            Lookup(self).in_bucket(target, key)
        except errors.NotFound:
            raise errors.UsageError(f"{ref!r} is encrypted with a key of its S3 client, which a link lacks") from None
        return target

    def _folder_target(self, ref: str) -> Target | None:
        """Return the folder of pin names or of a bucket that has this name, if any."""
        prefix, lookup = ref.removeprefix(PIN_SCHEME).removesuffix("/") + "/", Lookup(self)
        if not ref.startswith(SCHEME) and lookup.has_pins(prefix):
            return Target(NAMES, prefix, "", True)
        if ref.startswith(PIN_SCHEME):
            return None
        bucket, key = split_name(prefix)
        if not self.objects.has_bucket(bucket) or (key and not lookup.has_objects(bucket, key)):
            return None
        return Target(BUCKET, bucket, key, True, self.objects.bucket(bucket).at)

    def is_within(self, target: Target, limit: Limit) -> bool:
        """Return whether the limit may write all that a target opens."""
        if target.source != CONTENT:
            return limit.may_write(target.ref if target.source == BUCKET else target.root)
        if target.pin is not None:
            return limit.may_write(target.pin)
        pins = self.catalog.run(self.catalog.catalog.find_cid, CID.parse(target.root))
        return any(limit.may_write(it.name) for it in pins)

    def is_gone(self, target: Target) -> bool:
        """Return whether this node's catalog has nothing for a target among the pins."""
        lookup = Lookup(self)
        if target.source == NAMES:
            return not lookup.has_pins(target.root)
        if lookup.pin_in(target) is None:
            return True
        try:
            lookup.find(target, "")
        except errors.P2pfsError as error:  # a directory that cannot be read now may still have the file
            return isinstance(error, errors.NotFound)
        return False

    def end_dead_links(self, records: Sequence[Pin]) -> None:
        """End the links that these records concern, if they open nothing now. Raises the errors of `Revoker.end_links`.

        Call it after a removal, and also before a store: a pin may have expired, and a new version may have lacked a
        file.
        """
        if records[0].removed:
            self.revoker.catch_up()
        try:
            index = self.raft_node.summary(LINKS).get("", {})
        except errors.Unready:  # pins do not need the ledger
            index = _links_of_peers(self.cluster)
        roots = {
            root for pin in (records if index else ())
            for root in ((PIN, pin.name), (CONTENT, str(pin.cid)), *((NAMES, it) for it in folders_of(pin.name)))
        }
        links = {
            key: it for root in sorted(roots) for group in index.get(root, {}).values() for key, it in group.items()
        }
        gone = {target for target in dict.fromkeys(links.values()) if self.is_gone(target)}
        if dead := [row_key for row_key, target in links.items() if target in gone]:
            self.revoker.end_links(dead)
            log.info("ended share links whose file or folder is gone", extra={"links": len(dead)})


class Lookup:
    """Finds the paths of one request. It asks for each pin once, so it must not outlive that."""

    def __init__(self, targets: Targets, is_batch: bool = False) -> None:
        """With `is_batch`, a small leaf has the size that its link claims. The caller is about to read it anyway."""
        self._targets, self._is_batch = targets, is_batch
        self._paths = dag.PathFinder(targets.fetcher.branch)
        self._entry = functools.cache(targets.reader.entry)
        run, catalog = targets.catalog.run, targets.catalog.catalog
        remember = functools.lru_cache(64)
        self.pin_of: Callable[[CID, str | None], Pin | None] = remember(self._pin_of)
        self._shown: Callable[[Target, str], Pin | None] = remember(self._newest_to_show)
        self.has_pins: Callable[[str], bool] = remember(lambda prefix: bool(run(catalog.names_with_prefix, prefix, 1)))

    def find(self, target: Target, path: str) -> Opened:
        """Return what is at a path below a target. Raises Unavailable, and NotFound, whose text names nothing."""
        if not target.is_folder and path not in ("", target.name):
            raise no_such_file()
        path = path if target.is_folder else ""
        try:
            found = self._find(target, target.path + path)
        except (errors.NotFound, errors.UsageError):
            raise no_such_file() from None
        # A link to a file must not open a folder that takes its name, nor the reverse.
        is_file = found.size is not None
        if is_file == target.is_folder if not path else is_file and path.endswith("/"):
            raise no_such_file()
        return found

    def pin_in(self, target: Target) -> Pin | None:
        """Return the pin in which a target is."""
        if target.source == CONTENT:
            return self.pin_of(CID.parse(target.root), target.pin)
        return self._shown(target, target.root)

    def _pin_of(self, cid: CID, name: str | None) -> Pin | None:
        run, catalog = self._targets.catalog.run, self._targets.catalog.catalog
        if name is not None:
            return run(catalog.find_content, cid, name)
        return next(iter(run(catalog.some_pins_of, cid)), None)

    def _newest_to_show(self, target: Target, name: str) -> Pin | None:
        newest = self._targets.catalog.run(self._targets.catalog.catalog.find_name, name)
        return None if newest is None or self._must_hide(target, newest) else newest

    def withholds(self, target: Target, name: str, cid: CID) -> bool:
        """Return whether a link must not show a version that a listing of its folder has."""
        pin = self._pin_of(cid, name)
        if pin is None:  # a store with `keep` may just have replaced it
            pin = self._targets.catalog.run(self._targets.catalog.catalog.find_content, cid, name, True)
        return pin is None or self._must_hide(target, pin)

    def _must_hide(self, target: Target, pin: Pin) -> bool:
        overlaps = Overlaps(self._targets.catalog, self._targets.fetcher)
        return self._has_fallen_back(target, pin) or any(overlaps.with_two_contents({pin.name: (pin, pin.cid)}))

    def _has_fallen_back(self, target: Target, pin: Pin) -> bool:
        """Return whether the link may have opened a later version than this. That may have been the redacted one."""
        later = self._targets.catalog.run(self._targets.catalog.catalog.removed_after, pin)
        if target.shown is None or target.seen is None:
            return any(removed.removed_ms >= target.made_ms for removed in later)
        return pin.position < target.shown or any(removed.stamp > target.seen for removed in later)

    def _find(self, target: Target, path: str) -> Opened:
        if target.source == BUCKET:
            return self.in_bucket(target, path)
        if target.source == NAMES:
            return self._among_names(target, path)
        if (pin := self.pin_in(target)) is None:
            raise self._confirmed_absence()
        return self._below(pin, path.split("/"))

    def _below(self, pin: Pin, names: Sequence[str]) -> Opened:
        if pin.is_encrypted:
            raise no_such_file()
        path = [name.encode("utf-8", "surrogateescape") for name in names if name]
        self._targets.stripes.loader.reads.note_read(pin.cid)
        (*_, cid), tsize = self._paths.resolve(pin.cid, path)
        is_known = self._is_batch and cid.codec == RAW and 0 < tsize <= wire.MAX_SMALL
        entry = dag.Description("file", tsize) if is_known else self._entry(cid)
        if entry.type not in ("file", "directory"):
            raise no_such_file()
        is_private = covers(_private_paths(pin.notes), "/".join(filter(None, names)))
        size = entry.size if entry.type == "file" else None
        return Opened(cid=cid, size=size, pinned=pin.created, is_private=is_private)

    def _among_names(self, target: Target, path: str) -> Opened:
        """A path is found in the longest name above it. But a name shorter than the prefix is outside the link."""
        prefix, names = target.root, path.split("/")
        folder = (prefix + path).removesuffix("/") + "/"
        is_folder = self.has_pins(folder)
        if is_folder and not names[-1]:
            return Opened(prefix=folder)
        for count in range(len(names) if path else 0, 0, -1):
            if pin := self._shown(target, prefix + "/".join(names[:count])):
                try:
                    return self._below(pin, names[count:])
                except errors.NotFound:
                    break
        if not is_folder:
            raise self._confirmed_absence()
        return Opened(prefix=folder)

    def in_bucket(self, target: Target, key: str) -> Opened:
        """Return the object or folder with this key. Raises NotFound."""
        bucket = target.root
        if not is_utf8(key) or self._targets.objects.bucket(bucket).at != target.bucket_created_ms:
            raise no_such_file()
        if key and not key.endswith("/"):
            row = self._targets.raft_node.read(lambda reader: reader.row(RowKey(OBJECT, bucket, key)))
            if row is not None and not is_customer((obj := object_of(row)).encryption):
                self._targets.stripes.loader.reads.note_rows([row.value])
                return Opened(
                    cid=CID.parse(obj.cid), size=obj.length, object=row.value or "", is_private=obj.is_private
                )
            key += "/"
        if not target.is_folder or (key != target.path and not self.has_objects(bucket, key)):
            raise no_such_file()
        return Opened(prefix=f"{SCHEME}{bucket}/{key}", is_bucket=True)

    def has_objects(self, bucket: str, prefix: str) -> bool:
        """Return whether any key has this prefix."""
        first = RowKey(OBJECT, bucket, prefix)
        return is_utf8(prefix) and self._targets.raft_node.read(
            lambda reader: bool(reader.row(first) or reader.after(first, 1, prefix_end(prefix)))
        )

    def _confirmed_absence(self) -> errors.NotFound:
        self._targets.freshness.require_witnesses()
        return no_such_file()


@functools.lru_cache(16)  # a download asks for each file
def _private_paths(notes: PinNotes | None) -> frozenset[str]:
    with contextlib.suppress(errors.Malformed):  # they are of a later version
        return frozenset(SourceNotes.decode(notes.data).private if notes else ())
    return frozenset()


def _links_of_peers(cluster: Cluster) -> LinkIndex:
    """Return the links that the reachable members with a complete ledger know."""
    def read(connection: Connection) -> list[SentLink]:
        return [wire.decode_body(SentLink, part) for part in connection.stream(SEND_LINKS.name)]

    responses = cluster.ask_peers(lambda peer: peer.call("bulk", read), QUERY_TIMEOUT_S).results
    return index_links((RowKey(KIND, "", link.id), link.target) for links in responses.values() for link in links)
