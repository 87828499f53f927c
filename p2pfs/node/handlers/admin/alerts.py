"""Handles ALERTS, with which members agree on a sender, and an operator tests the targets."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.health.alerts import to_wire
from p2pfs.net.handler_session import Session
from p2pfs.node.alerts.delivery import Targets
from p2pfs.node.alerts.worker import make_alert
from p2pfs.node.services import Services
from p2pfs.node.status.report import status_report
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

RELOAD_S = 20.0


def alerts(services: Services, session: Session, line: Line) -> None:
    """ALERTS: `state` returns what each target was last told, and `test` each one's error for a new message."""
    if line.args[0] not in ("state", "test"):
        raise errors.ProtocolError("the ALERTS action must be state or test")
    session.reply(to_wire(services.alerts) if line.args[0] == "state" else wire.dump_json(_test(services)))


def _test(services: Services) -> dict[str, str]:
    services.reloading.wait(RELOAD_S)  # `systemctl reload` returns once it has sent the signal
    config = services.config
    if not (targets := Targets(config)).names:
        raise errors.ConfigError(f"{config.node.name} has no [alerts] webhooks or command; set one, and reload it")
    alert = make_alert("test", status_report(services))
    return {it: targets.deliver(it, alert) for it in targets.names}
