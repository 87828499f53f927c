"""Resolves a user's reference (REF) to a CID. A REF is a CID, a pin name, an object in a bucket, or a version."""

import contextlib
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.names import SCHEME, is_bucket_name, split_name, split_version
from p2pfs.buckets.rows import Object, object_of
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.version_refs import PIN_SCHEME, ShortCid
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.net.handler_session import Handler, Session
from p2pfs.pins.encrypted_pins import encrypted_pin_of
from p2pfs.pins.find_version import find_version
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.protocol.wire import Line
from p2pfs.repair import trash

_MIN_CID_CHARS = 40


class ResolvedRef(NamedTuple):
    """A resolved REF."""

    cid: CID
    pin: Pin | None
    """The pin, if the REF names one and has no further path."""
    path: tuple[bytes, ...]
    """The path that was followed below the root."""
    trail: tuple[CID, ...] = ()
    """The root, followed by the CID of each path component."""
    row_key: RowKey | None = None
    """The key of the ledger row, if the REF names an object."""
    coding: Coding | None = None
    """How that object is erasure-coded."""
    is_dated: bool = False
    """Whether a date, a tag or an ID selected `pin`, so that other pins of the same content are not meant."""
    encrypted: Object | None = None
    """The object, if `cid` is ciphertext."""
    is_private: bool = False
    """Whether the object was stored from a private file."""
    root_pin: Pin | None = None
    """The version that a name in the REF has selected, even if a path follows."""


class RefProtection(NamedTuple):
    """What the pins or the object that a REF leads through ask for."""

    replicas: int
    """The replicas of a block that no stripe protects."""
    leaf_replicas: int
    """The replicas that a leaf needs even if it is in a stripe."""
    coding: Coding | None


@dataclass
class Resolver:
    """Resolves REFs, including names that so far only other nodes know."""

    config: Callable[[], Config]
    catalog: ReplicatedCatalog
    anti_entropy: AntiEntropy
    freshness: Freshness
    objects: Objects
    fetcher: Fetcher
    stripes: StripeStore
    reach: Reach = EVERYWHERE

    @property
    def _grace_s(self) -> float:
        return self.config().storage.gc_grace

    def find_to_read(self, ref: str) -> ResolvedRef:
        """Like `find`, and note the stripe map that reading the content may need."""
        resolved, reads = self.find(ref), self.stripes.loader.reads
        reads.note_read(resolved.trail[0] if resolved.trail else resolved.cid)
        if resolved.coding and resolved.coding.map:
            reads.note_maps([resolved.coding.map])
        return resolved

    def find_plain(self, ref: str, allows_sse_c: bool = False) -> ResolvedRef:
        """Like `find_to_read`, for a caller that takes the CID for the content. Raises Encrypted.

        `allows_sse_c` is for a caller that keeps the blocks: with the user's own key, their ciphertext stays readable.
        """
        resolved = self.find_to_read(ref)
        if not allows_sse_c:
            self.refuse_encrypted_name(ref, resolved)
        if resolved.encrypted is None or (allows_sse_c and not is_managed(resolved.encrypted.encryption)):
            return resolved
        way = "p2pfs-cli get 0.2 or later, or an S3 client" if is_managed(resolved.encrypted.encryption) else (
            "an S3 client and its key (SSE-C)"
        )
        raise errors.Encrypted(f"{ref[:200]!r} is encrypted, and its blocks are ciphertext; read it with {way}")

    def is_encrypted_pin(self, resolved: ResolvedRef) -> bool:
        """Return whether a REF has led to or into a pin that a client has encrypted."""
        if resolved.row_key is not None:
            return False
        if resolved.root_pin is not None:
            return resolved.root_pin.is_encrypted
        return encrypted_pin_of(self.catalog, resolved.trail[0]) is not None

    def refuse_encrypted_name(self, ref: str, resolved: ResolvedRef) -> None:
        """Raise Encrypted for such a pin, unless the REF is a bare hash, by which a link is read."""
        is_hash = begins_with_cid(ref) or ref.startswith("sha256:")
        if not is_hash and self.is_encrypted_pin(resolved):
            raise errors.Encrypted.by_client(ref)

    def protection_of(self, resolved: ResolvedRef, root_pins: Sequence[Pin]) -> RefProtection:
        """Combine the policies of a REF, of the other pins of its CID, and of the root that its path starts at."""
        catalog, default = self.catalog, self.config().cluster.replicas
        pins = [*filter(None, [resolved.pin or resolved.root_pin]), *root_pins]
        if resolved.path:
            pins += catalog.run(catalog.catalog.some_pins_of, resolved.trail[0])
        policies = [(pin.replicas, pin.coding) for pin in pins]
        if resolved.row_key is not None:
            policies.insert(0, (resolved.coding.policy.replicas if resolved.coding else default, resolved.coding))
        return RefProtection(
            max((replicas for replicas, _ in policies), default=default),
            max((replicas for replicas, coding in policies if not (coding and coding.policy.is_coded)), default=0),
            next((coding for _, coding in policies if coding), None),
        )

    def find(self, ref: str, is_exact: bool = False) -> ResolvedRef:
        """Like `resolve`, but falls back to the object `BUCKET/KEY`. For `s3://BUCKET/KEY` the object comes first.

        `p2pfs://NAME` is never an object. Without a scheme, a name that is both raises UsageError.

        Syncs with the other members before reporting that a name does not exist, or reading it as a short CID or a
        date. Raises Unavailable if the absent ones may know the name, or a newer version of it.

        `is_exact` is for a removal: see `find_version`. That takes the name as this node has seen it.
        """
        if ref.startswith(SCHEME):
            name, id = split_version(ref)
            bucket, key = split_name(name)
            try:
                row = self.objects.find(bucket, key) if id is None else self.objects.find_version(bucket, key, id)
            except (errors.NotFound, errors.Unready) as error:
                return self.pin_without_bucket(ref, error)
            if row is None and id is not None:
                raise errors.NotFound(f"{ref!r}: there is no such version; p2pfs-cli ls --versions lists them")
            return _from_object(ref, row)
        path = ref.removeprefix(PIN_SCHEME)
        if begins_with_cid(path) or path.startswith("sha256:"):
            return self._find_as_known(ref, is_exact)
        if is_exact:
            self.freshness.catch_up()
            return self._find_as_known(ref, is_exact)
        resolved = self._find_newest(ref)
        if (pin := resolved.root_pin) and "/" in pin.name and f"{path}/".startswith(f"{pin.name}/"):
            Overlaps(self.catalog, self.fetcher).require_one_content({path.rstrip("/"): (pin, resolved.cid)})
        return resolved

    def _find_newest(self, ref: str) -> ResolvedRef:
        """A node that may have missed a store still finds objects and short CIDs."""
        try:
            self.freshness.require_current()
        except errors.Unavailable:
            with contextlib.suppress(errors.NotFound):
                if (resolved := self._find_as_known(ref, False)).root_pin is None:
                    return resolved
            raise
        return self._find_as_known(ref, False)

    def _find_as_known(self, ref: str, is_exact: bool) -> ResolvedRef:
        may_be_object, ref = not ref.startswith(PIN_SCHEME), ref.removeprefix(PIN_SCHEME)
        try:
            resolved = self._resolve(ref)
        except errors.NotFound:
            if begins_with_cid(ref):
                raise
        else:
            if may_be_object and not begins_with_cid(ref) and self.objects.has_object(*split_name(ref)):
                raise ambiguous(ref)
            return resolved
        if may_be_object and (object_row := self._try_object(ref)) is not None:
            return _from_object(ref, object_row)
        self.anti_entropy.catch_up()
        try:
            return self._find_after_sync(ref, is_exact, may_be_object)
        except errors.NotFound:  # even a path that is not there may be in a version that only absent members know
            self.freshness.require_witnesses()
            raise

    def _resolve(self, ref: str) -> ResolvedRef:
        return resolve(ref, self.catalog, self.fetcher, self._grace_s, self.reach)

    def _find_after_sync(self, ref: str, is_exact: bool, may_be_object: bool) -> ResolvedRef:
        try:
            return self._resolve(ref)
        except errors.NotFound:
            if version := self.version(ref, is_exact):
                return version
            was_pin = trash.restorable_until(self.catalog, ref, self._grace_s) is not None
            if may_be_object and not was_pin and self.objects.has_bucket(split_name(ref)[0]):
                return _from_object(ref, None)
            raise

    def version(self, ref: str, is_exact: bool = False) -> ResolvedRef | None:
        """Resolve a short CID or `NAME@...`, and a path after it. Returns None and raises as `find_version` does."""
        head = ref.partition("/")[0]
        if ShortCid.parse(head) and self.objects.has_bucket(head):
            return None
        found = find_version(self.catalog, ref, is_exact=is_exact)
        if found is None:
            return None
        resolved = _follow(self.fetcher, self.reach, found.cid, found.path.split("/"))._replace(root_pin=found.pin)
        return resolved if resolved.path else resolved._replace(pin=found.pin, is_dated=found.pin is not None)

    def pin_without_bucket(self, ref: str, error: errors.P2pfsError) -> ResolvedRef:
        """Resolve `s3://BUCKET/...` as a pin name, which versions without buckets allowed.

        `error` came from the bucket lookup. It is raised if this node knows the bucket, or knows no such pin.
        """
        if self.objects.has_bucket(split_name(ref)[0]):
            raise error
        with contextlib.suppress(errors.NotFound):
            return self._resolve(ref)
        self.anti_entropy.catch_up()
        try:
            return self._resolve(ref)
        except errors.NotFound:
            if isinstance(error, errors.NotFound) and _restore_hint(
                ref.split("/"), self.catalog, self._grace_s
            ):
                raise
        raise error

    def _try_object(self, ref: str) -> Row | None:
        """Return the object or None. An unavailable ledger is an error only if this node knows the bucket."""
        bucket, key = split_name(ref)
        if not is_bucket_name(bucket):
            return None
        try:
            return self.objects.find(bucket, key)
        except errors.NotFound:
            return None
        except errors.Unready:
            if self.objects.has_bucket(bucket):
                raise
            return None


def ambiguous(ref: str, is_folder: bool = False) -> errors.UsageError:
    """Return the refusal of a REF that has two meanings, with the spelling of each."""
    both, s = ("a folder of pins and one of objects", "s") if is_folder else ("a pin and an object", "")
    return errors.UsageError(
        f"{ref!r} is both {both}; write {shlex.quote(PIN_SCHEME + ref)} for the pin{s}, or "
        f"{shlex.quote(SCHEME + ref)} for the object{s}"
    )


def _from_object(ref: str, row: Row | None) -> ResolvedRef:
    if row is None:
        bucket = SCHEME + split_name(ref)[0]
        raise errors.NotFound(
            f"{ref!r}: there is no such object; p2pfs-cli ls {bucket} lists those of the bucket, and get takes a "
            f"folder as {bucket}/PREFIX/"
        )
    obj, coding = object_of(row), None
    cid = CID.parse(obj.cid)
    if obj.coding:
        with contextlib.suppress(errors.ProtocolError):  # reading the object does not depend on it
            coding = Coding.parse(obj.coding)
    encrypted = obj if obj.encryption else None
    return ResolvedRef(cid, None, (), (cid,), row.row_key, coding, encrypted=encrypted, is_private=obj.is_private)


def resolve(
    ref: str, replicated_catalog: ReplicatedCatalog, fetcher: Fetcher, grace_s: float, reach: Reach = EVERYWHERE
) -> ResolvedRef:
    """Resolve `CID[/path]`, `ipfs://CID[/path]`, `sha256:HEX`, or `name[/path]` (the newest pin of that name).

    Raises NotFound, which explains how to undo a removal within the last `grace_s`. Also raises UsageError, and any
    error from reading a directory on the path.
    """
    if not ref:
        raise errors.UsageError("an empty REF; give a CID, a pin's name, sha256:HEX or CID/path")
    if ref.startswith("sha256:"):
        return _by_sha256(ref.removeprefix("sha256:").lower(), replicated_catalog)
    head, *rest = ref.removeprefix("ipfs://").removeprefix("/ipfs/").split("/")
    try:
        # CIDs take precedence over names, so that a CID always means the content that it is the hash of.
        cid = CID.parse(head)
    except errors.BadCid as error:
        named = replicated_catalog.run(replicated_catalog.catalog.find_name, ref)
        if named:
            return ResolvedRef(named.cid, named, (), (named.cid,), root_pin=named)
        named, rest = _by_name_and_path(ref, replicated_catalog, grace_s, error)
        return _follow(fetcher, reach, named.cid, rest)._replace(root_pin=named)
    reach.require(cid)
    return _follow(fetcher, reach, cid, rest)


def _follow(fetcher: Fetcher, reach: Reach, cid: CID, parts: list[str]) -> ResolvedRef:
    path = tuple(part.encode("utf-8", "surrogateescape") for part in parts if part)
    trail = tuple(dag.resolve_all(fetcher.branch, cid, path))
    reach.follow(cid, trail[1:])
    return ResolvedRef(trail[-1], None, path, trail)


def _by_name_and_path(
    ref: str, replicated_catalog: ReplicatedCatalog, grace_s: float, error: errors.BadCid
) -> tuple[Pin, list[str]]:
    # Names may contain slashes, so the longest pinned name wins.
    parts = ref.split("/")
    for count in range(len(parts) - 1, 0, -1):
        pin = replicated_catalog.run(replicated_catalog.catalog.find_name, "/".join(parts[:count]))
        if pin:
            return pin, parts[count:]
    if hint := _restore_hint(parts, replicated_catalog, grace_s):
        raise errors.NotFound(f"{ref!r}: no pin has this name any more; {hint}")
    if len(parts[0]) >= _MIN_CID_CHARS and parts[0].isalnum():  # probably a CID with a typing error
        raise errors.NotFound(f"{ref!r}: no pin has this name, and it is no CID ({error})")
    raise errors.NotFound(f"{ref!r}: no pin has this name")


def _restore_hint(parts: list[str], replicated_catalog: ReplicatedCatalog, grace_s: float) -> str | None:
    """Return a hint on how to restore the removed pin that had this name or a prefix of this path, if any."""
    for count in range(len(parts), 0, -1):
        name = "/".join(parts[:count])
        until_s = trash.restorable_until(replicated_catalog, name, grace_s)
        if until_s is not None:
            # Use UTC, because one node may serve users in several time zones.
            date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(until_s))
            return f"until {date} this brings it back: p2pfs-cli restore {shlex.quote(name)}"
    return None


def _by_sha256(digest: str, replicated_catalog: ReplicatedCatalog) -> ResolvedRef:
    if len(digest) != 64 or set(digest) - set("0123456789abcdef"):
        raise errors.UsageError(f"sha256:{digest[:80]}: expected 64 hex digits, as sha256sum prints them")
    pin = replicated_catalog.run(replicated_catalog.catalog.find_sha256, digest)
    if pin is None:
        raise errors.NotFound(f"no pinned file has the SHA-256 {digest}")
    return ResolvedRef(pin.cid, pin, (), (pin.cid,))


def naming_ref(handler: Handler) -> Handler:
    """Wrap the handler of a verb that begins with a REF, so that Unavailable names it, and not only a block."""
    def run(session: Session, line: Line) -> None:
        try:
            handler(session, line)
        except errors.Unavailable as error:
            raise error.about(line.args[0]) from None

    return run
