"""Client methods for share links (docs/USING.md)."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import Ref, check_finite, checks_arguments, ref_text
from p2pfs.formats.crypt import is_link
from p2pfs.formats.json_records import decode
from p2pfs.protocol import wire

DEFAULT_EXPIRES_S = 7 * 24 * 3600


class Share(NamedTuple):
    """A link that opens one file or folder without a login."""

    id: str
    """Identifies the link for a revocation; not secret."""
    ref: str
    """What the link opens. A folder ends in a slash."""
    type: str
    """`file` or `folder`."""
    url: str
    """The link; empty if the node has no HTTP gateway."""
    path: str
    """The path of the link, which is the same on every node."""
    created: float
    expires: int
    """Unix time in seconds."""
    follows: bool
    """Whether the link shows new versions. A link to a CID does not."""
    issuer: str
    """The id of the token, certificate or access key that made the link, if any. Revoking it ends the link."""
    has_own_address: bool = False
    """Whether `url` follows `[gateway] share_url` or `share_listen`, rather than the console's address."""


class RevokedShare(NamedTuple):
    """A link that no longer works."""

    share: Share
    is_permanent: bool
    """Whether it is on the revocation list, so that a ledger from an old backup does not bring it back."""


@checks_arguments
class SharesApi(ClientBase):
    """Makes, lists and revokes share links. With `token`, a method acts for the holder of that HTTP token."""

    def share(self, ref: Ref, *, expires_s: float = DEFAULT_EXPIRES_S, token: str | None = None) -> Share:
        """Make a link to a file or folder that works on every node, for a minute to a year.

        Only an administrator's link outlasts the caller's certificate or token. Raises NotFound, UsageError, Forbidden,
        and Unready without a Raft majority.
        """
        if is_link(ref_text(ref)):
            raise errors.UsageError("nodes cannot read encrypted content, so they cannot share it; pass on its link")
        check_finite(expires_s)
        return decode(Share, self._ask_shares(do="new", ref=ref_text(ref), seconds=int(expires_s), token=token)[0])

    def shares(self, *, token: str | None = None) -> list[Share]:
        """Return the links that work, newest first: all for an administrator, and otherwise the caller's own."""
        shares = (decode(Share, row) for row in self._ask_shares(do="list", token=token))
        return sorted(shares, key=lambda share: -share.created)

    def revoke_share(self, id: str, *, dry_run: bool = False, token: str | None = None) -> RevokedShare:
        """End a link, given by its id or its URL, on every node. Raises NotFound."""
        row = self._ask_shares(do="revoke", id=id, dry_run=bool(dry_run), token=token)[0]
        return decode(RevokedShare, {**row, "share": row})

    def _ask_shares(self, **request: Any) -> list[dict[str, Any]]:
        parts = self._calls.stream(self._deadline(), "SHARES", body=wire.dump_json(request))
        rows = [wire.parse_json(line, dict) for part in parts for line in part.splitlines()]
        if not rows and request["do"] != "list":
            raise errors.ProtocolError("the response to SHARES has no link")
        return rows
