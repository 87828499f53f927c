"""The API's routes that drain and forget the disks of the node that responds."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.reports import DiskChange, Impact
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Route


class ForgottenDisk(NamedTuple):
    """The result of forgetting a disk."""

    impact: Impact | None
    """What would be lost. Only a dry run has it, because it looks up every block."""
    dry_run: bool


def _forget(call: ApiCall) -> ForgottenDisk:
    if not call.is_dry_run:
        call.ctx.node.forget_disk(call.path_arg)
        return ForgottenDisk(None, False)
    try:
        impact = call.ctx.node.forget_disk_impact(call.path_arg)
    except (errors.Unready, errors.Corrupt, errors.NoSpace, errors.Busy) as error:  # as in `p2pfs-cli disk forget`
        impact = Impact([f"what this may lose cannot be determined: {error}"], None, [], 0)
    return ForgottenDisk(impact, True)


ROUTES = (
    Route("POST", "disks/{id}/drain", Right.ADMINISTER, lambda call: call.ctx.node.drain_disk(call.path_arg),
          "start moving a disk's blocks to this node's other disks", DiskChange),
    Route("DELETE", "disks/{id}/drain", Right.ADMINISTER,
          lambda call: call.ctx.node.drain_disk(call.path_arg, cancel=True),
          "cancel a disk's drain, and use it again", DiskChange),
    Route("DELETE", "disks/{id}", Right.ADMINISTER, _forget, "forget a drained, failed or missing disk of this node",
          ForgottenDisk, (DRY_RUN,)),
)
