"""Client methods for share links (docs/USING.md)."""

from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import Ref, check_finite, checks_arguments, ref_text
from p2pfs.formats.crypt import is_link
from p2pfs.protocol.verbs import Streaming
lazy from p2pfs.shares.verbs import LIST_SHARES, NEW_SHARE, REVOKE_SHARE, Share, ShareRequest

DEFAULT_EXPIRES_S = 7 * 24 * 3600


class RevokedShare(NamedTuple):
    """A link that no longer works."""

    share: Share
    is_permanent: bool
    """Whether it is on the revocation list, so that a ledger from an old backup does not bring it back."""


@checks_arguments
class SharesApi(ClientBase):
    """Makes, lists and revokes share links. With `token`, a method acts for the holder of that HTTP token."""

    _key_id = ""
    """The access key for which a gateway acts, so that its links end with it."""

    def share(self, ref: Ref, *, expires_s: float = DEFAULT_EXPIRES_S, token: str | None = None) -> Share:
        """Make a link to a file or folder that works on every node, for a minute to a year.

        Only an administrator's link outlasts the caller's certificate or token. Raises NotFound, UsageError, Forbidden,
        and Unready without a Raft majority.
        """
        if is_link(ref_text(ref)):
            raise errors.UsageError("nodes cannot read encrypted content, so they cannot share it; pass on its link")
        check_finite(expires_s)
        return self._one(NEW_SHARE, ShareRequest(token, self._key_id, ref_text(ref), int(expires_s)))

    def shares(self, *, token: str | None = None) -> list[Share]:
        """Return the links that work, newest first: all for an administrator, and otherwise the caller's own."""
        shares = self._rows(LIST_SHARES, ShareRequest(token, self._key_id))
        return sorted(shares, key=lambda share: -share.created)

    def revoke_share(self, id: str, *, dry_run: bool = False, token: str | None = None) -> RevokedShare:
        """End a link, given by its id or its URL, on every node. Raises NotFound."""
        return RevokedShare(*self._one(REVOKE_SHARE, ShareRequest(token, self._key_id, id=id, dry_run=bool(dry_run))))

    def _one[Part](self, verb: Streaming[ShareRequest, Part, None], request: ShareRequest) -> Part:
        if not (rows := list(self._rows(verb, request))):
            raise errors.ProtocolError("the response to SHARES has no link")
        return rows[0]
