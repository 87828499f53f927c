"""Implements `doctor`, which diagnoses the nodes, or this machine if no node responds, and suggests fixes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.context import Call, counted, plain
from p2pfs.cli.output import one_line

if TYPE_CHECKING:
    from p2pfs.client.diagnosis import Finding
    from p2pfs.client.reports import Facts

LOOKED_AT = "clocks, disks, limits, connectivity, versions, settings"


def doctor(call: Call) -> int:
    """Check all members through one node. Exits with 0 only if nothing is wrong."""
    from p2pfs.client.diagnosis import Finding, findings

    call.output.remark("checking all members")
    try:
        nodes = _facts(call)
        found = [*findings(nodes), *_verdict(call)]
        if nodes[0].is_older:
            found.append(Finding(nodes[0].name, "it cannot check the other nodes", "use a newer node", False))
    except (errors.Unreachable, errors.DeadlinePassed, errors.IdentityRefused) as error:
        from p2pfs.cli.no_node import why_no_node

        nodes, found = [], why_no_node(call.client.address, error)
    wrong = [one for one in found if one.is_wrong]
    if call.output.is_json:
        call.output.result({
            "is_well": not wrong, "findings": [plain(one) for one in found], "nodes": [plain(node) for node in nodes],
        }, "")
        return 1 if wrong else 0
    if nodes:
        told = f"{counted(len(wrong), 'thing')} wrong" if wrong else "nothing is wrong"
        print(f"{told}: {nodes[0].name} asked {counted(len(nodes), 'node')} about {LOOKED_AT}")
    for one in sorted(found, key=lambda one: not one.is_wrong):
        _show(call, one)
    return 1 if wrong else 0


def _show(call: Call, one: Finding) -> None:
    who = f"{one.node}: " if one.node else ""
    # Part of the text comes from a member, which must not be able to forge another finding.
    print(one_line(call.output.clean(f"{'!' if one.is_wrong else '-'} {who}{one.what}")))
    for line in one.do.splitlines():
        print(call.output.clean(f"    {line}"))


def _facts(call: Call) -> list[Facts]:
    from p2pfs.client.reports import Facts

    try:
        return call.client.facts()
    except errors.UnknownVerb:
        # An older node at least knows the members and their clock offsets.
        return [
            Facts(row.name, row.id, row.version, state=row.state, is_older=row.self, clock_ahead_s=row.clock_ahead_s)
            for row in sorted(call.client.peers(), key=lambda row: not row.self)
        ]


def _verdict(call: Call) -> list[Finding]:
    from p2pfs.client.diagnosis import Finding

    status = call.client.status()
    if status.verdict == "healthy":
        return []
    texts = [problem.text for problem in status.problems or []]
    found = [Finding("", text, "") for text in texts]
    if not status.reasons or status.reasons[0] not in texts:
        reason = f": {status.reasons[0]}" if status.reasons else ""
        do = "`p2pfs-cli status` shows the details"
        found.insert(0, Finding("", f"stored data is {status.verdict}{reason}", do))
    return found
