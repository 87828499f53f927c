"""Implements `grant`, which makes, lists and revokes client certificates."""

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, utc_minute
from p2pfs.client.api.grants import UNRECORDED
from p2pfs.protocol.limits import LIMITED, Limit

YEAR_S = 365 * 24 * 3600.0
INCOMPLETE_EXIT = 10


def grant(call: Invocation) -> int:
    """Make a certificate, or list or revoke them."""
    if call.options["ls"]:
        return _list(call)
    if call.options["revoke"]:
        return revoke(call, call.options["CLIENT"])
    return _create(call)


def _create(call: Invocation) -> int:
    """Write a client's key and certificate to a directory, and print its identity and expiry."""
    options, seconds = call.options, call.duration("--expires")
    granted = call.client.grant(
        options["NAME"], options["--output"], expires_s=YEAR_S if seconds is None else seconds,
        role=options["--role"] or LIMITED, read=options["--read"], write=options["--write"],
    )
    may = str(Limit(granted.read, granted.write)) or granted.role
    call.output.result(
        jsonable(granted),
        f"{granted.path}: {granted.name} may {may} until {utc_minute(granted.expires)}; id {granted.id}",
    )
    call.output.remark(f"use it with --node=HOST:PORT --tls-dir={granted.path}")
    if granted.is_recorded:
        call.output.remark(f"p2pfs-cli grant revoke {granted.name} revokes it")
    else:
        call.output.finding(
            f"no node has recorded it for `grant ls`, so keep its id: p2pfs-cli forget --revoke {granted.id} revokes it"
        )
    return 0


def _list(call: Invocation) -> int:
    grants = call.client.grants()
    rows = []
    for one in grants:
        may = str(Limit(one.read, one.write)) or one.role
        rows.append((jsonable(one), (one.name, one.state, utc_minute(one.expires), one.id, may)))
    call.output.table(("NAME", "STATE", "EXPIRES", "ID", "MAY"), rows)
    call.output.remark(UNRECORDED)
    call.output.remark("HTTP tokens are not recorded; `s3 key ls` and `share ls` list access keys and links")
    return _report_gaps(call, grants.end.gaps)


def revoke(call: Invocation, clients: list[str]) -> int:
    """Revoke the certificates of names, IDs and paths, and say what may still work."""
    is_dry_run = call.options["--dry-run"]
    gaps: dict[str, None] = {}

    def revoke_one(who: str) -> None:
        result = call.client.revoke_grants(who, dry_run=is_dry_run)
        gaps.update(dict.fromkeys(result.gaps))
        for one in result.revoked:
            call.output.result(jsonable(one), f"{one.name} {one.id} {'would be' if is_dry_run else 'is'} revoked")
            if one.untold:
                call.output.finding(f"it still works at {', '.join(one.untold)}, until they reach a node that knows")
        if not result.revoked:
            call.output.finding(f"{who}: nothing to revoke: no listed certificate of this name works any more")

    exit_code = call.for_each(clients, revoke_one)
    if exit_code != errors.NotFound.exit_code:  # that error has said it
        call.output.remark(UNRECORDED)
    gaps_exit_code = _report_gaps(call, list(gaps))
    return exit_code or gaps_exit_code


def _report_gaps(call: Invocation, gaps: list[str]) -> int:
    for gap in gaps:
        call.output.finding(gap)
    return INCOMPLETE_EXIT if gaps else 0
