"""Collects all findings of `doctor` through one node, for the command line and the HTTP API."""

from __future__ import annotations

import re
from collections.abc import Sequence

from p2pfs.client.client import Client
from p2pfs.client.doctor_findings import Finding, findings
from p2pfs.client.reports import Facts, Status
from p2pfs.core.json_records import encode
from p2pfs.core.status.digest import digest

_SUMMARY = "stored data is"
_IN_STATUS = {
    "it is dead": "^dead: NODE",
    "it did not report": "^no answer from .*NODE",
    "it is nearly full": "^NODE is nearly full",
    "its disk accepts no writes": "^the disk of NODE rejects writes|^on NODE, no disk",
    "its clock is": "clock of NODE",
    "cannot reach it": "^NODE reaches ",
    "members are called": "members are called",
}
"""Words of a finding, and the pattern of the reason in which `status` says the same."""


def diagnose(client: Client, status: Status | None = None) -> tuple[list[Facts], list[Finding]]:
    """Check all members through one node, and return their facts and all findings."""
    nodes = client.facts()
    return nodes, [*findings(nodes), *_health_findings(status or client.status())]


def beyond_status(results: Sequence[Finding], reasons: Sequence[str]) -> list[Finding]:
    """Leave out the findings that repeat a reason of `status`. The two have other thresholds, so each is looked up."""
    def is_repeated(finding: Finding) -> bool:
        node = rf"(?<![\w.-]){re.escape(finding.node)}(?![\w.-])"
        patterns = [it.replace("NODE", node) for words, it in _IN_STATUS.items() if words in finding.what]
        return any(
            reason.startswith(finding.what) or any(re.search(it, reason) for it in patterns) for reason in reasons
        )

    return [it for it in results if not it.what.startswith(_SUMMARY) and not is_repeated(it)]


def _health_findings(status: Status) -> list[Finding]:
    others = [
        Finding(it.node, f"its disk {it.path} is full", "free some space on it, add a disk, or raise its limits")
        for it in status.disks or [] if it.state == "full"
    ]
    others += [Finding("", it.what, it.do, it.is_wrong) for it in status.parity_notes or []]
    if status.verdict == "healthy":
        return others
    texts = [problem.text for problem in status.problems or []]
    issues = digest(encode(status)).issues
    if causes := [it for it in issues if it.is_absence and not it.what.endswith(" is dead")]:  # that is in the facts
        apart = tuple(it.what for it in issues if not it.is_absence)
        verdict = "out of reach" if status.verdict == "lost" else status.verdict
        return [
            *(Finding("", f"{_SUMMARY} {verdict}: {it.what}", it.do) for it in causes),
            *(Finding("", text, "") for text in texts if text.startswith(apart)),
            *(it for it in others if it.node or not it.is_wrong),
        ]
    results = [Finding("", text, "") for text in texts]
    if not status.reasons or status.reasons[0] not in texts:
        reason = f": {status.reasons[0]}" if status.reasons else ""
        advice = "`p2pfs-cli status` shows the details"
        results.insert(0, Finding("", f"{_SUMMARY} {status.verdict}{reason}", advice))
    return results + others
