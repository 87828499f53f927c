"""Makes the content of restored rows durable, and records in each row how this cluster stores it.

A row's own coding is never kept, because its stripe map may be from another cluster or already collected.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding, Redundancy, coding_of, redundancy_fields
from p2pfs.ledger.rows import MAX_VALUE_BYTES, Row, value_of
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit import Audit
from p2pfs.restore.ledger_merge import content_cid


class RestoredContent(NamedTuple):
    """The result of `restore_content`."""

    coding: Coding | None
    incomplete: dict[CID, str]
    """The roots that lack blocks, each with the reason."""


@dataclass
class ContentRestorer:
    """Stores the content of rows that come from elsewhere."""

    stripes: StripeStore
    uploads: Uploads
    audit: Audit

    def needs_map(self, row: Row, policy: Redundancy) -> bool:
        """Return whether a row's content gets a stripe map of its own, so that it cannot be restored with other rows.
        """
        if (root := content_cid(row)) is None:
            return False
        size = value_of(row).get("size")
        return self.stripes.needs_map(policy, size if isinstance(size, int) else 0, root.is_leaf)

    @contextlib.contextmanager
    def restore_content(self, rows: Sequence[Row], policy: Redundancy) -> Iterator[RestoredContent]:
        """Store the rows' content with this policy, in an upload whose records the `with` block commits.

        A row that `needs_map` must be the only one. Existing stripes are reused. Raises TooFewNodes, NoSpace, Refused.
        """
        roots = [root for root in dict.fromkeys(map(content_cid, rows)) if root]
        if not roots:
            yield RestoredContent(None, {})
            return
        for stripe_map in _named_maps(rows):
            self.stripes.preload(stripe_map)
        has_map = len(roots) == 1 and self.needs_map(rows[0], policy)
        with self.uploads.open_upload(policy, has_stripes=has_map) as upload:
            incomplete = upload.include_all(roots)
            if incomplete and self._finds_orphaned_maps():
                incomplete = upload.include_all(list(incomplete))
            with upload.committing() if len(incomplete) < len(roots) else contextlib.nullcontext():
                yield RestoredContent(upload.coding, incomplete)

    def _finds_orphaned_maps(self) -> bool:
        """The rows may be from before their leaves were cut."""
        live_set = self.audit.live_set
        return self.audit.orphaned_maps.preload((live_set.version, live_set.walks.completed))


def _named_maps(rows: Sequence[Row]) -> Iterator[CID]:
    """Yield the maps that the rows name. If this cluster still has one, its stripes can be read and reused."""
    for row in rows:
        with contextlib.suppress(errors.ProtocolError):
            if (coding := coding_of(value_of(row))) and coding.map:
                yield coding.map


def with_coding(row: Row, policy: Redundancy, coding: Coding | None) -> Row:
    """Return the row with this coding instead of its own. Raises TooBig."""
    value = value_of(row)
    if "cid" not in value or (coding is None and "coding" not in value):
        return row
    value.pop("coding", None)
    text = wire.dump_json(value | redundancy_fields(policy, coding)).decode()
    if len(text) > MAX_VALUE_BYTES:
        raise errors.TooBig(f"with its coding, the metadata takes {len(text)} bytes; the limit is {MAX_VALUE_BYTES}")
    return row._replace(value=text)
