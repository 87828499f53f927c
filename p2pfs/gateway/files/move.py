"""Renames or moves a selection, or tells what that would do. A request handles a bounded number of files.

Nothing is overwritten: a file whose new path is taken stays. So the same request continues an interrupted move.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets import encryption, lifecycle
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import BucketInfo
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import check_name
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup, selection
from p2pfs.gateway.files.file_entries import BY_CID, FileRow, file_path, is_folder, last_segment, name_in, pin_name
from p2pfs.gateway.files.object_copy import NEEDS_CUSTOMER_KEY, ObjectCopy
from p2pfs.gateway.http.conditional import ConditionFailed
from p2pfs.pins.gateway_verbs import REPIN, RepinRequest
from p2pfs.pins.verbs import RENAME, RenameRequest
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error

FILES_PER_REQUEST = 100
"""Each is a commit of its own."""


class MoveRequest(NamedTuple):
    """What to move, and where."""

    paths: list[str]
    """Files, and folders with all that is below them."""
    to: str
    """The folder that they go into. It need not exist."""
    name: str | None = None
    """A new name for a single path."""
    after: str | None = None
    """The `next` value of the previous response."""
    merge: bool = True
    """False: 412 if a folder would join one that exists. To continue a move without `after` is such a merge."""


class Skipped(NamedTuple):
    """A file that stays where it is."""

    path: str
    reason: str


class Moved(NamedTuple):
    """What one request moved, or would move."""

    files: int
    """A stored directory counts as one."""
    bytes: int
    skipped: list[Skipped]
    lost: list[str]
    """What does not move along, is exposed or cannot be undone, in sentences."""
    next: str | None
    """If it is not null, more may remain: repeat the request with this as `after`."""
    merges: list[str]
    """The existing folders that moved ones join. Only the first request tells."""


def move(node: CallerNode, request: MoveRequest, is_dry_run: bool) -> Moved:
    """Move the next files of a selection. What no longer exists is left out."""
    request = request._replace(paths=selection.outermost(request.paths))
    _check_request(node, request)
    rows, following = selection.next_rows(node, request.paths, "", "live", request.after, is_dry_run, FILES_PER_REQUEST)
    plan = _Plan(node, request)
    for row in rows:
        plan.add(row)
    merges = [] if request.after else plan.merges()
    if merges and not request.merge:
        raise ConditionFailed(f"the folder {merges[0][:200]!r} already exists, so nothing was moved")
    lost = [*plan.lost, *([] if request.after else plan.exposures())]
    if not is_dry_run:
        plan.apply()
    skipped = {it.path for it in plan.skipped}
    sizes = [row.size or 0 for row in rows if row.path not in skipped]
    return Moved(len(sizes), sum(sizes), plan.skipped, lost, following, merges)


def _check_request(node: CallerNode, request: MoveRequest) -> None:
    to, name = request.to, request.name
    if not is_folder(to) or to == SCHEME or to.startswith(BY_CID):
        raise errors.UsageError(f"{to[:200]!r} is not a folder that can be written; a folder's path ends with a slash")
    if name is not None and (len(request.paths) > 1 or name in ("", ".", "..") or "/" in name or "\0" in name):
        raise errors.UsageError("a new name is for one path; it has no slash, and cannot be empty, . or ..")
    lookup.in_bucket(node, to + (name or ""))
    for path in request.paths:
        if path.startswith(BY_CID):
            raise errors.Refused(f"{path[:200]!r} is named by its CID, which cannot be changed")
        if path.startswith(SCHEME) and not path.removeprefix(SCHEME).partition("/")[2]:
            raise errors.Refused("a bucket cannot be renamed or moved; move its contents into another bucket")
        if path.startswith(SCHEME) != to.startswith(SCHEME):
            raise errors.Refused("nothing can be moved between pins and buckets; download it, and upload it there")
        if is_folder(path) and to.startswith(path):
            raise errors.Refused(f"the folder {path[:200]!r} cannot be moved into itself")


class _Plan:
    """Collects the moves, so that a missing right comes before any of them and a dry run decides the same."""

    def __init__(self, node: CallerNode, request: MoveRequest) -> None:
        self.skipped: list[Skipped] = []
        self.lost: dict[str, None] = {}
        self._node = node
        self._backend = Backend(node).for_operation("CopyObject")
        self._request = request
        self._redundancy_of = cache(node.ledger.bucket_policy)
        self._targets: set[str] = set()
        self._steps: list[tuple[FileRow, Callable[[], object]]] = []
        self._entries: defaultdict[FileRow, list[tuple[str, CID | None]]] = defaultdict(list)

    def add(self, row: FileRow) -> None:
        with self._or_skip(row):
            target = self._target_of(row)
            {"object": self._add_object, "pin": self._add_pin, "entry": self._add_entry}[row.kind](row, target)
            self._targets.add(target)

    def merges(self) -> list[str]:
        """Return the new paths of the selected folders that exist already."""
        return [new for old, new in self._new_paths() if is_folder(old) and self._exists(new)]

    def exposures(self) -> Iterator[str]:
        """Yield a sentence for each shared folder that files enter."""
        try:
            shared = {it.ref for it in self._node.shares() if it.type == "folder"}
        except (errors.Unready, errors.Unreachable):  # pins move without a Raft leader
            yield "The share links cannot be checked now, so the new folder may be shared."
            return
        paths = self._new_paths()
        for ref in sorted(shared):
            enters = any(new.startswith(ref) or (is_folder(new) and ref.startswith(new)) for _, new in paths)
            if enters and not all(old.startswith(ref) for old, _ in paths):
                yield f"{ref} is shared: anyone who has its link will be able to read what is moved there."

    def _new_paths(self) -> list[tuple[str, str]]:
        """Return each selected path that is not skipped, and what it becomes."""
        to, name, skipped = self._request.to, self._request.name, {it.path for it in self.skipped}
        pairs = ((it, to + (name or last_segment(it)) + "/" * is_folder(it)) for it in self._request.paths)
        return [(old, new) for old, new in pairs if old != new and old not in skipped]

    def _exists(self, folder: str) -> bool:
        try:
            return any(selection.expand(self._node, folder)("", 1))
        except (errors.Forbidden, errors.UsageError):  # a key may write where it may not list; a path may be too long
            return False

    def apply(self) -> None:
        for pin, changes in self._entries.items():
            request = RepinRequest(pin_name(pin), "admin", changes=changes, base=pin.cid, author=self._node.author)
            self._node.transport.call(REPIN, request)
        for row, step in self._steps:
            with self._or_skip(row):
                step()

    @contextmanager
    def _or_skip(self, row: FileRow) -> Iterator[None]:
        """Go on after a refusal of this file. Any other error, such as a full or mirrored bucket, ends the move."""
        try:
            yield
        except S3Error as error:
            if error.code not in ("NoSuchKey", "KeyTooLongError"):
                raise
            self.skipped.append(Skipped(row.path, error.message))
        except errors.Refused as error:
            if type(error) is not errors.Refused:
                raise
            self.skipped.append(Skipped(row.path, str(error)))

    def _selected(self, path: str) -> str | None:
        """Return the selected path that is or contains this one."""
        return next((it for it in self._request.paths if it == path or (is_folder(it) and path.startswith(it))), None)

    def _target_of(self, row: FileRow) -> str:
        """Return the new full name. That of a stored directory has no final slash."""
        stem = name_in(self._selected(row.path) or row.path).removesuffix("/")
        target = self._request.to + (self._request.name or stem.rpartition("/")[2]) + name_in(row.path)[len(stem) :]
        path, target = (target, target[:-1]) if row.type == "folder" else (file_path(target), target)
        if path == row.path:
            raise errors.Refused("it is there already")
        if self._selected(path) or (row.type == "folder" and path.startswith(row.path)):
            raise errors.Refused("its new path is part of what is being moved")  # a later request would move it again
        if target in self._targets:
            raise errors.Refused(f"another selected file becomes {target!r}")
        return target

    def _add_object(self, row: FileRow, target: str) -> None:
        node, backend = self._node, self._backend
        bucket, key = split_name(name_in(row.path))
        to_bucket, _, to_key = target.removeprefix(SCHEME).partition("/")
        old = backend.object(bucket, key)
        copy = ObjectCopy(bucket, old, to_bucket, check_key(to_key))
        node.checks.authorize("DeleteObject", bucket, key)
        copy.authorize(node, backend)
        if encryption.is_customer(old.encryption):
            raise errors.Refused(f"it {NEEDS_CUSTOMER_KEY}")
        backend.check_replace(bucket, old, to_bucket, to_key)
        losses = _losses(node, copy, backend.cached_bucket(bucket), backend.cached_bucket(to_bucket))
        self.lost |= dict.fromkeys([*losses, *self._lost_redundancy(copy)])
        self._steps.append((row, lambda: copy.replace(node, backend, old)))

    def _lost_redundancy(self, copy: ObjectCopy) -> Iterator[str]:
        """An object is converted to the target's policy, also within a bucket whose setting has changed since."""
        coding, after = copy.source.coding, self._redundancy_of(copy.to_bucket)
        before = Coding.parse(coding).policy if coding else Redundancy.of_replicas(copy.source.replicas)
        if after and (coding or after.is_coded) and after.parity < before.parity:
            yield f"The moved objects get the redundancy of {copy.to_bucket}, which survives fewer losses."

    def _add_pin(self, row: FileRow, target: str) -> None:
        node = self._node
        if target.startswith((SCHEME, BY_CID)):
            raise errors.Refused(f"the name of a pin cannot begin with {SCHEME} or {BY_CID}")
        rename = RenameRequest(pin_name(row), target, is_exact=True)
        node.transport.call(RENAME, rename._replace(dry_run=True))
        self._steps.append((row, partial(node.transport.call, RENAME, rename)))

    def _add_entry(self, row: FileRow, target: str) -> None:
        source, place = lookup.in_pin(self._node, row.path), lookup.in_pin(self._node, file_path(target))
        if source is None or lookup.entry_at(self._node, source) != row:
            raise errors.Refused("it was changed in the meantime; try again")
        if place and lookup.entry_at(self._node, place):
            raise errors.Refused(f"{target!r} already exists")
        if place is None or place.pin != source.pin:
            raise errors.Refused(f"it can move only within the stored directory {pin_name(source.pin)!r}")
        for segment in place.inner.split("/"):
            check_name(segment.encode("utf-8", "surrogateescape"))
        self._entries[source.pin] += [(source.inner, None), (place.inner, row.cid)]


def _losses(node: CallerNode, copy: ObjectCopy, source: BucketInfo, target: BucketInfo) -> Iterator[str]:
    """Yield what a user may not expect of a move, as far as S3 would tell this caller."""
    old = copy.source
    if source.versioning:
        yield f"Existing versions stay under the old name, with any locks, and count in the size of {source.name}."
    if old.acl and node.checks.may("GetObjectAcl", source.name, old.key):
        yield "The public ACLs of objects do not move along."
    if "mode" in target.lock and node.checks.may("GetBucketObjectLockConfiguration", target.name):
        yield f"The moved objects will be locked for the default retention of {target.name}."
    if (
        policies.is_public_object(target.policy, f"{target.name}/{copy.to_key}")
        and not policies.is_public_object(source.policy, f"{source.name}/{old.key}")
    ):
        yield f"The policy of {target.name} will let anyone download the moved objects."
    if rules := lifecycle.active_rules(target.lifecycle):  # S3 tells every uploader, in x-amz-expiration
        new = old.replace(key=copy.to_key, at=node.ledger.stamp_ms())
        if due_ms := min(filter(None, (lifecycle.expiration_ms(rule, new) for rule in rules)), default=None):
            days = (due_ms - new.at) // lifecycle.DAY_MS
            when = f"in {days:,} day{'s' * (days > 1)}" if days > 0 else "within a day"
            yield f"A lifecycle rule of {target.name} will delete moved objects {when}."
