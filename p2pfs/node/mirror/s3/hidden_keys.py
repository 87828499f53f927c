"""Notices keys that MinIO has and does not list, by comparing its listing of a bucket with its own count."""

from __future__ import annotations

from p2pfs.core.buckets.rows import OBJECT
from p2pfs.core.meta.ledger import RowKey
from p2pfs.core.mirror.omissions import UNCONFIRMED
from p2pfs.node.mirror.copy import Copy
from p2pfs.node.mirror.s3.minio_account import MinioAccount, Total
from p2pfs.node.mirror.s3.objects import SourceBucket
from p2pfs.node.mirror.s3.server import Server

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
