"""Implements `doctor`, which diagnoses the nodes, or this machine if no node responds, and suggests fixes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.cli.output import one_line

if TYPE_CHECKING:
    from p2pfs.client.doctor_findings import Finding
    from p2pfs.client.reports import Facts

CHECKS = "clocks, disks, limits, connectivity, versions, settings"


def doctor(call: Invocation) -> int:
    """Check all members through one node. Exits with 0 only if nothing is wrong."""
    from p2pfs.client.doctor_findings import Finding, findings

    call.output.remark("checking all members")
    try:
        nodes = _facts(call)
        results = [*findings(nodes), *_health_findings(call)]
        if nodes[0].is_older:
            results.append(Finding(nodes[0].name, "it cannot check the other nodes", "use a newer node", False))
    except (errors.Unreachable, errors.DeadlinePassed, errors.IdentityRefused) as error:
        from p2pfs.cli.doctor_offline import diagnose_no_node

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


def _facts(call: Invocation) -> list[Facts]:
    from p2pfs.client.reports import Facts

    try:
        return call.client.facts()
    except errors.UnknownVerb:
        # An older node at least knows the members and their clock offsets.
        return [
            Facts(row.name, row.id, row.version, state=row.state, is_older=row.self, clock_ahead_s=row.clock_ahead_s)
            for row in sorted(call.client.peers(), key=lambda row: not row.self)
        ]


def _health_findings(call: Invocation) -> list[Finding]:
    from p2pfs.client.doctor_findings import Finding

    status = call.client.status()
    others = [
        Finding(it.node, f"its disk {it.path} is full", "free some space on it, add a disk, or raise its limits")
        for it in status.disks or [] if it.state == "full"
    ]
    others += [Finding("", it.what, it.do, it.is_wrong) for it in status.parity_notes or []]
    if status.verdict == "healthy":
        return others
    texts = [problem.text for problem in status.problems or []]
    results = [Finding("", text, "") for text in texts]
    if not status.reasons or status.reasons[0] not in texts:
        reason = f": {status.reasons[0]}" if status.reasons else ""
        advice = "`p2pfs-cli status` shows the details"
        results.insert(0, Finding("", f"stored data is {status.verdict}{reason}", advice))
    return results + others
