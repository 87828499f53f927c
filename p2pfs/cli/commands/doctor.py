"""Implements `doctor`, which diagnoses the nodes, or this machine if no node responds, and suggests fixes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.cli.output import one_line

if TYPE_CHECKING:
    from p2pfs.client.doctor_findings import Finding

CHECKS = "clocks, disks, limits, connectivity, versions, settings"


def doctor(call: Invocation) -> int:
    """Check all members through one node. Exits with 0 only if nothing is wrong."""
    from p2pfs.client.doctor_diagnosis import diagnose

    call.output.remark("checking all members")
    try:
        nodes, results = diagnose(call.client)
    except (errors.Unreachable, errors.DeadlinePassed, errors.IdentityRefused) as error:
        from p2pfs.cli.commands.doctor_offline import diagnose_no_node

        nodes, results = [], diagnose_no_node(call.client.address, error)
    problems = [finding for finding in results if finding.is_wrong]
    if call.output.is_json:
        call.output.result({
            "is_well": not problems, "findings": [jsonable(finding) for finding in results], "nodes": [
                jsonable(node) for node in nodes
            ],
        }, "")
        return 1 if problems else 0
    if nodes:
        summary = f"{plural(len(problems), 'thing')} wrong" if problems else "nothing is wrong"
        print(f"{summary}: {nodes[0].name} asked {plural(len(nodes), 'node')} about {CHECKS}")
    for finding in sorted(results, key=lambda finding: not finding.is_wrong):
        _show(call, finding)
    return 1 if problems else 0


def _show(call: Invocation, finding: Finding) -> None:
    prefix = f"{finding.node}: " if finding.node else ""
    # Part of the text comes from a member, which must not be able to forge another finding.
    print(one_line(call.output.sanitize(f"{'!' if finding.is_wrong else '-'} {prefix}{finding.what}")))
    for line in finding.do.splitlines():
        print(call.output.sanitize(f"    {line}"))
