"""Follows an S3 server: each round lists everything, and compares it with the copy."""

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched

from p2pfs import errors
from p2pfs.buckets.rows import BUCKET, OBJECT, VERSION_KINDS, BucketInfo, bucket_row_key, object_of
from p2pfs.content.stripes.find_blocks import find_incomplete
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.rows import MAX_KEY_BYTES, Row, RowKey, value_of
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_reader import BY_NAME
from p2pfs.mirror.copy_writer import MAX_BUCKETS, Copy
from p2pfs.mirror.feed_verbs import Coverage
from p2pfs.mirror.omissions import BUCKET_KEYS, UNCONFIRMED, Omissions
from p2pfs.mirror.s3.bucket_settings import MinioAccount, Total, read_bucket
from p2pfs.mirror.s3.content_check import part_count
from p2pfs.mirror.s3.download import STREAMS, Download, Downloader, with_own_key
from p2pfs.mirror.s3.http_client import UNREADABLE, Failed, Server
from p2pfs.mirror.s3.listing import Keys, Version, has_bucket, list_buckets
from p2pfs.mirror.s3.source_bucket import Changed, SourceBucket
from p2pfs.mirror.s3.version_mapping import KeyPlan
from p2pfs.mirror.source_interface import Depth, Period, for_each
from p2pfs.mirror.source_rows import checked
from p2pfs.restore.ledger_merge import Scope

PAGES = 2
"""Pages of a listing in work at once, so that the last download of one does not leave the link idle."""
BATCH_KEYS = 100
"""For one query of the ledger, behind which others wait."""
MAX_NAME_CHARS = 63


class S3Source:
    """The `Source` for an S3 server."""

    def __init__(self, server: Server, only: Iterable[str]) -> None:
        """`only` is the mirror's selection."""
        self._server = server
        self._named = {it.bucket: it.prefix for it in map(Scope.parse, only)}
        """The selected buckets, each with one of its prefixes."""
        self._hidden_keys = HiddenKeys(server)

    def buckets(self) -> list[str]:
        """See `Source.buckets`."""
        names = list(self._listed())
        for name in sorted(self._named.keys() - names):
            try:
                names += [name] * has_bucket(self._server, name, self._named[name])
            except UNREADABLE as error:
                raise errors.Refused(f"s3://{name} cannot be listed: {error}") from None
        return names

    def sync(self, copy: Copy, depth: Depth) -> Period:
        """See `Source.sync`."""
        clock, omissions = copy.site.clock, Omissions()
        start_ms = clock.now_ms()
        self._hidden_keys.begin_round(account := MinioAccount(self._server))
        with contextlib.closing(self._server):
            listed = {_storable(name): at_ms for name, at_ms in self._listed().items()}
            known = map(BY_NAME, itertools.chain(copy.scan(BUCKET), copy.failed_rows(BUCKET, "")))
            for name in sorted({*listed, *known, *self._named}):
                try:
                    if copy.mirror.selects(bucket_row_key(name)) and (name in listed or self._is_unlisted(copy, name)):
                        at_ms = listed.get(name) or _created_ms(copy, name)
                        info = read_bucket(self._server, account, name, at_ms, omissions)
                        self._copy_bucket(copy, depth, info, omissions)
                        continue
                    if name in self._named:
                        omissions.add("selected buckets that the source does not have", name)
                    self._remove_bucket(copy, name)
                except UNREADABLE as error:
                    copy.fail({bucket_row_key(name): str(error)})
        copy.note(omitted=omissions.lines(copy.progress.omitted if depth < Depth.SYNC else ()))
        if depth >= Depth.SYNC:
            copy.note(compared_ms=clock.now_ms())
        return Period(start_ms, clock.now_ms())

    def report(self, lag_ms: int, coverage: Coverage) -> None:
        """Do nothing: an S3 server is only read."""

    def close(self) -> None:
        """See `Source.close`."""
        self._server.close()

    def _listed(self) -> dict[str, int]:
        try:
            return list_buckets(self._server, MAX_BUCKETS)
        except Failed as error:
            if error.code != "AccessDenied":
                raise
            if not self._named:
                raise Failed(f"{error}; if the key may not list the buckets, name them as s3://BUCKET") from None
            return {}

    def _is_unlisted(self, copy: Copy, bucket: str) -> bool:
        """Return whether the source has a bucket after all. Its list leaves out those that the key may not read."""
        if bucket in self._named:
            return has_bucket(self._server, bucket, self._named[bucket])
        if bucket in copy.buckets and has_bucket(self._server, bucket, ""):
            raise Failed("the source has it, but does not list it")
        return False

    def _copy_bucket(self, copy: Copy, depth: Depth, info: BucketInfo, omissions: Omissions) -> None:
        name = info.name
        if (default := with_own_key(copy.site, info.encryption)) != info.encryption:
            omissions.add(BUCKET_KEYS, f"{name} ({info.encryption['key']})")
            info = info.replace(encryption=default)
        # A look at each version may be owed from the round in which the bucket failed.
        failures = copy.stored_failures([info.row_key, RowKey(OBJECT, name)]).values()
        if not all(map(HiddenKeys.is_failure, failures)):
            depth = max(depth, Depth.SYNC)
        copy.write([checked(Row(info.row_key, 0, info.value()))])
        if name in copy.buckets:
            _BucketRound(copy, SourceBucket(self._server, info, omissions), depth).run(self._hidden_keys)

    def _remove_bucket(self, copy: Copy, name: str) -> None:
        if name in copy.buckets:
            for rows in _local_rows(copy, name):
                copy.write(row._replace(value=None) for row in rows)
        copy.write([Row(bucket_row_key(name), 0, None)])


class _BucketRound:
    def __init__(self, copy: Copy, bucket: SourceBucket, depth: Depth) -> None:
        self._copy = copy
        self._bucket = bucket
        self._name = bucket.info.name
        self._depth = depth
        self._downloader = Downloader(copy, bucket)
        self._problem = ""
        self._listed = Total()

    def run(self, hidden_keys: HiddenKeys) -> None:
        """Copy the objects. What concerns no key that a row can have is recorded as a failure of the empty one."""
        try:
            for_each(self._pages(), self._copy_page, PAGES)
            if self._bucket.info.versioning and self._depth >= Depth.SYNC:
                self._copy_unlisted(self._overlooked())
            listed = self._listed if self._prefixes() == [""] else None
            self._problem = self._problem or hidden_keys.check(self._copy, self._bucket, listed)
        except UNREADABLE as error:
            self._problem = f"it cannot be listed: {error}"
        if self._problem:
            self._copy.fail({RowKey(OBJECT, self._name): self._problem})
        else:
            self._copy.write([Row(RowKey(OBJECT, self._name), 0, None)])

    # --- finding what differs ------------------------------------------------------------------------

    def _pages(self) -> Iterator[Keys]:
        """Yield the source's keys. Those that it passes over are settled first, since a later page may have them."""
        groups = point_in_time.joined(_local_rows(self._copy, self._name), BY_NAME)
        ours = filter(None, (BY_NAME(next(itertools.chain(*it))) for it in groups))
        upcoming = next(ours, None)

        def passed_over(page: Keys, last: str | None) -> Iterator[str]:
            nonlocal upcoming
            while upcoming is not None and (last is None or upcoming <= last):
                if upcoming not in page:
                    yield upcoming
                upcoming = next(ours, None)

        for page in itertools.chain.from_iterable(map(self._bucket.keys, self._prefixes())):
            self._listed = self._listed.plus(page)
            self._copy_unlisted(passed_over(page, max(page)))
            for key in [it for it in page if not _is_key(it)]:
                self._problem = f"a key must have 1 to {MAX_KEY_BYTES} bytes, unlike {key[:200]!r}"
                del page[key]
            yield page
        self._copy_unlisted(passed_over({}, None))

    def _prefixes(self) -> list[str]:
        chosen = {it.prefix for it in map(Scope.parse, self._copy.mirror.only) if it.bucket == self._name} or {""}
        return sorted(it for it in chosen if not it.startswith(tuple(chosen - {it})))

    def _overlooked(self) -> Iterator[str]:
        """Yield the keys whose current object is not here. SeaweedFS skips some between the pages of its versions."""
        for page in itertools.chain.from_iterable(map(self._bucket.current_keys, self._prefixes())):
            etags = {RowKey(OBJECT, self._name, key): it[0].etag for key, it in page.items() if _is_key(key)}
            rows, failures = self._copy.lookup(etags), self._copy.stored_failures(etags)
            lacking = (it for it, etag in etags.items() if it not in rows or object_of(rows[it]).etag != etag)
            yield from (it.key for it in lacking if self._copy.mirror.failure_key(it) not in failures)

    def _copy_unlisted(self, keys: Iterable[str]) -> None:
        """Ask for each key by itself, because a listing that is out of order proves no deletion."""
        for batch in batched(keys, BATCH_KEYS):
            self._copy_page(self._list_again(batch))

    def _list_again(self, keys: Sequence[str]) -> Keys:
        found: Keys = {it: [] for it in keys}
        selected = [it for it in keys if self._copy.mirror.selects(RowKey(OBJECT, self._name, it))]
        for_each(selected, lambda it: found.update({it: self._bucket.versions(it)}), min(len(selected), STREAMS))
        return found

    # --- copying it ----------------------------------------------------------------------------------

    def _copy_page(self, page: Keys) -> None:
        failed = self._copy_keys(page, self._depth)
        changed = [it.row_key.key for it in failed if any(isinstance(error, Changed) for error in it.failures.values())]
        self._copy_keys(self._list_again(changed), max(self._depth, Depth.RETRY))

    def _copy_keys(self, page: Keys, depth: Depth) -> list[KeyPlan]:
        """Return the keys that have failed."""
        copy = self._copy
        plans = [it for keys in batched(page, BATCH_KEYS) for it in self._plan(keys, page)]
        failures = copy.stored_failures(it.row_key for it in plans)
        retried = {it for it in plans if failures and copy.mirror.failure_key(it.row_key) in failures}
        due = [
            it for it in plans
            if (depth >= Depth.RETRY if it in retried else depth >= Depth.SYNC or not it.is_unchanged)
        ]
        due = self._without_hidden(due)
        self._forget_incomplete([it for it in due if depth == Depth.VERIFY or it in retried])
        doubted = (it for it in due if depth >= Depth.SYNC or it in retried)
        present = [(plan, it) for plan in doubted for it in plan.contents if it in plan.copied]
        for_each(present, lambda it: self._inspect(*it), min(len(present), STREAMS))
        downloads = [Download(plan, it) for plan in due for it in plan.contents if it not in plan.copied]
        self._downloader.run(downloads)
        for batch in batched(due, BATCH_KEYS):
            self._finish(batch, retried)
        self._count_lost_parts(plans, downloads)
        return [it for it in due if it.failures]

    def _plan(self, keys: Sequence[str], page: Keys) -> list[KeyPlan]:
        return list(self._copy.read(lambda reader: [KeyPlan(reader, self._name, it, page[it]) for it in keys]))

    def _without_hidden(self, plans: list[KeyPlan]) -> list[KeyPlan]:
        """Record a failure instead of deleting a key whose content the source may still serve."""
        hidden: dict[RowKey, str] = {}

        def check(plan: KeyPlan) -> None:
            try:
                # A server may answer for a deleted folder object as long as the folder has keys.
                if newest := next((it for it in plan.copied if not it.is_marker and not it.key.endswith("/")), None):
                    self._bucket.require_absent(newest)
            except Failed as error:
                hidden[plan.row_key] = str(error)

        unlisted = [it for it in plans if not it.versions and self._copy.mirror.selects(it.row_key)]
        for_each(unlisted, check, min(len(unlisted), STREAMS))
        self._copy.fail(hidden)
        return [it for it in plans if it.row_key not in hidden]

    def _forget_incomplete(self, plans: list[KeyPlan]) -> None:
        roots = [
            (plan, it, CID.parse(plan.copied[it].cid)) for plan in plans for it in plan.contents if it in plan.copied
        ]
        incomplete = find_incomplete(self._copy.site.stripes, [root for _, _, root in roots])
        for plan, version, root in roots:
            if root in incomplete:
                del plan.copied[version]
                self._copy.note(repaired=self._copy.progress.repaired + 1)

    def _inspect(self, plan: KeyPlan, version: Version) -> None:
        try:
            details = self._bucket.inspect(version)
        except UNREADABLE as error:
            plan.failures[version] = error
            return
        if details.encryption and not plan.copied[version].encryption:
            del plan.copied[version]
        else:
            self._downloader.encryption(version, details)
            plan.details[version] = details.fields

    def _finish(self, plans: Sequence[KeyPlan], retried: set[KeyPlan]) -> None:
        copy = self._copy
        copy.write(copy.read(lambda reader: [row for it in plans for row in it.remaining(reader, it in retried)]))
        copy.fail({it.row_key: it.reason for it in plans if it.failures})

    def _count_lost_parts(self, plans: list[KeyPlan], downloads: list[Download]) -> None:
        arrived = {it.version: it.fields.get("parts") for it in downloads}
        for plan in plans:
            for version in filter(part_count, plan.contents):
                if (plan.copied[version].parts if version in plan.copied else arrived.get(version)) == []:
                    kind = "part sizes, which are unknown or of encrypted objects"
                    self._bucket.omissions.add(kind, self._bucket.path(version))


def _created_ms(copy: Copy, bucket: str) -> int:
    """Only the list of buckets has their dates. Return one that stays the same from round to round."""
    row = copy.lookup([bucket_row_key(bucket)]).get(bucket_row_key(bucket))
    return value_of(row)["at"] if row else copy.mirror.created_ms


def _local_rows(copy: Copy, bucket: str) -> list[Iterator[Row]]:
    return [*(copy.scan(kind, bucket) for kind in VERSION_KINDS), copy.failed_rows(OBJECT, bucket)]


def _is_key(text: str) -> bool:
    return 0 < len(text.encode()) <= MAX_KEY_BYTES


def _storable(bucket: str) -> str:
    """Return a name under which a failure can be recorded. An invalid one stays invalid."""
    name = ascii(bucket)[1:-1]
    return name if 0 < len(name) <= MAX_NAME_CHARS else name[: MAX_NAME_CHARS - 3] + "..."


# --- hidden keys --------------------------------------------------------------------------------------
# Notices keys that MinIO has and does not list, by comparing its listing of a bucket with its own count.

_FAILURE = "MinIO counts "


class HiddenKeys:
    """Compares the buckets of one mirror, round after round."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._account = MinioAccount(server)
        self._previous: dict[str, tuple[Total, Total]] = {}
        self._current: dict[str, tuple[Total, Total]] = {}

    @staticmethod
    def is_failure(stored: str | None) -> bool:
        """Return whether a stored failure is a result of `check`."""
        return _FAILURE in (stored or "")

    def begin_round(self, account: MinioAccount) -> None:
        """Use the counts of this round."""
        self._account, self._previous, self._current = account, self._current, {}

    def check(self, copy: Copy, bucket: SourceBucket, listed: Total | None) -> str:
        """Return why a bucket's copy is incomplete, or note a doubt as an omission. `listed` is None for prefixes."""
        name = bucket.info.name
        if not self._server.is_minio:
            return ""
        if listed is None:
            doubt = "only prefixes are selected"
        elif (facts := self._account.facts(name)) is None:
            doubt = self._account.why_none
        elif (counted := facts.total) == listed:
            return ""
        else:
            self._current[name] = counted, listed
            if counted.keys > listed.keys and self._is_decisive(copy, name):
                return (
                    f"{_FAILURE}{counted.keys} keys, but lists {listed.keys}: it hides `a/b` while `a` has a version, "
                    "or has not counted recent deletions yet; see p2pfs-cli manual migration"
                )
            doubt = f"it counts {counted.keys} keys of {counted.bytes} bytes, lists {listed.keys} of {listed.bytes}"
        bucket.omissions.add(UNCONFIRMED, f"{name} ({doubt})")
        return ""

    def _is_decisive(self, copy: Copy, name: str) -> bool:
        """A source that keeps deleting is often behind, which must not make an unattended mirror fail each time."""
        is_attended = copy.requests.last > copy.progress.served or not copy.progress.compared_ms
        has_failed = bool(copy.stored_failures([RowKey(OBJECT, name)]))
        return is_attended or has_failed or self._previous.get(name) == self._current[name]
