"""Client methods that list client certificates and revoke them (docs/SECURITY.md)."""

import os
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_path
lazy from p2pfs.access.grant_verbs import GRANTS, Grant, GrantsEnd
lazy from p2pfs.admin.verbs import REVOKE, ByMember
lazy from p2pfs.client import client_certificate
lazy from p2pfs.client.rpc.calls import ResponseStream

UNRECORDED = (
    "a certificate from p2pfs 0.10.0 or from your own authority is listed only once it has been used at an upgraded "
    "node; `p2pfs-cli grant revoke ./DIR` revokes it by its directory or cert.pem"
)


class RevokedGrant(NamedTuple):
    """A certificate that is revoked."""

    id: str
    name: str
    untold: list[str]
    """The members that accept it until they reach a node that knows."""


class RevokedGrants(NamedTuple):
    """The result of `revoke_grants`."""

    revoked: list[RevokedGrant]
    gaps: list[str]
    """Why the name may have further certificates, which are still valid."""


@checks_arguments
class GrantsApi(ClientBase):
    """Says who has access by a certificate, and ends that access."""

    def grants(self) -> ResponseStream[Grant, GrantsEnd]:
        """Stream the client certificates by name, including those that are revoked or expired in the last 30 days.

        `.end.gaps` says why some may be missing. One from 0.10.0 or from the operator's own authority is known only
        once it has been used. Tokens and access keys are not certificates.
        """
        return self._rows(GRANTS, None)

    def revoke_grants(self, who: str | os.PathLike[str], *, dry_run: bool = False) -> RevokedGrants:
        """Revoke for good all certificates of a name that still work, or one by its ID. It never revokes a member.

        A `Path`, or text with a slash, is a directory from `grant` or its cert.pem, which need not be listed. Raises
        NotFound, Refused for the caller's own certificate, and Unready after trying all if a node that is away may
        still accept the holder's tokens.
        """
        stream = self.grants()
        grants = list(stream)
        if isinstance(who, os.PathLike) or "/" in who:
            names, gaps = _in_file(local_path(who), stream.end), []
        else:
            names = _listed_as(who, grants, stream.end)
            gaps = [] if who in names else stream.end.gaps
        if stream.end.caller in names:  # the node would close the connection before it could confirm anything
            raise errors.Refused(f"you are using the certificate {stream.end.caller}; revoke it on a node instead")
        revoked: list[RevokedGrant] = []
        failures: list[str] = []
        for id, name in names.items():
            try:
                untold = [] if dry_run else self._call(REVOKE, ByMember(id)).untold
            except errors.Unready as error:
                failures.append(str(error))
            else:
                revoked.append(RevokedGrant(id, name, untold))
        if failures:
            raise errors.Unready("\n".join([*failures, *stream.end.gaps]))
        return RevokedGrants(revoked, gaps)


def _listed_as(who: str, grants: list[Grant], end: GrantsEnd) -> dict[str, str]:
    """Return the names of the certificates to revoke, by ID."""
    if by_id := {grant.id: grant.name for grant in grants if grant.id == who}:
        return by_id
    named = [grant for grant in grants if grant.name == who]
    if not named:
        error = errors.NotFound(f"no certificate in `p2pfs-cli grant ls` has the name or ID {who[:80]!r}")
        for note in (*end.gaps, UNRECORDED, "`p2pfs-cli forget --revoke ID` takes any ID, also a token's"):
            error.add_note(note)
        raise error
    # The revocation list has limited room, which an expired certificate need not take. A revoked one is sent again,
    # so that a second run reaches the members that the first has missed.
    return {grant.id: grant.name for grant in named if grant.state in ("valid", "revoked")}


def _in_file(path: str, end: GrantsEnd) -> dict[str, str]:
    certificate = client_certificate.read(path)
    if certificate.rights is None:
        raise errors.Refused(f"{path} is the certificate of a node; `p2pfs-cli forget --revoke NODE` revokes a member")
    if end.issuers and certificate.issuer not in end.issuers:
        raise errors.Refused(f"{path} has no access here: it is from another cluster, or from a replaced secret")
    return {certificate.id: certificate.name}
