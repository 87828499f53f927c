"""Handles INVITE and JOIN, with which a new node joins the cluster (docs/internals/PROTOCOL.md)."""

from __future__ import annotations

import logging
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access.invitations import DEFAULT_TTL_S
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, Config
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)

MAX_SEEDS = 3
"""Maximum number of seed addresses given to a new node."""
MAX_NAME = 63


class _Invite(NamedTuple):
    lasts_s: float = DEFAULT_TTL_S
    once: bool = False


def invite(services: Services, session: Session, line: Line) -> None:
    """INVITE: create an invitation that can be redeemed at this node."""
    ttl_s, is_once = wire.decode_options(_Invite, session.body())
    require_secret(services.config)
    token, invitation = services.local.run(
        services.invitations.invite, services.cluster.membership.me.addresses[0], services.identity.clusters[0],
        float(ttl_s), is_once,
    )
    log.info("invitation %s is open", invitation.id, extra={"once": is_once, "lasts_s": ttl_s})
    session.reply(wire.dump_json({
        "token": token, "id": invitation.id, "expires": invitation.expires, "once": is_once,
        "cluster": invitation.cluster, "address": services.cluster.membership.me.addresses[0],
    }))


def require_secret(config: Config) -> None:
    """Raise Refused if this node has no cluster secret to hand out."""
    if config.cluster.tls_ca is not None:
        raise errors.Refused(
            "this cluster uses your own certificate authority ([cluster] tls_ca) and has no secret to hand out: issue "
            "a certificate for the new node, and set tls_cert, tls_key, tls_ca and seeds there"
        )
    if not config.secrets:
        raise errors.Refused(
            "this node was started without a secret and is a cluster of one: set [cluster] secret_file and "
            "[node] listen (`p2pfs-node init` does both for a new node), restart it, and invite then"
        )


def join(services: Services, session: Session, line: Line) -> None:
    """JOIN: send an invited node its configuration. A single-use invitation is durably marked as used first."""
    version, name = line.args
    if version != wire.VERSION:
        raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {version[:40]}")
    if not name.isprintable() or len(name) > MAX_NAME:
        raise errors.UsageError(f"a node's name must have at most {MAX_NAME} printable characters")
    id = str(session.peer.id)
    joiner = f"{name} at {session.peer.address}"
    services.local.run(services.invitations.redeem, id, joiner)
    log.info("%s joins by the invitation %s", joiner, id)
    is_name_taken = any(member.name == name for member in services.cluster.members())
    session.reply(wire.dump_json(join_config(services) | {"is_name_taken": is_name_taken}))


def join_config(services: Services) -> dict[str, object]:
    """Return what a new node needs: the secrets, seed addresses, shared options, and how this one serves."""
    config, membership = services.config, services.cluster.membership
    others = [row.addresses[0] for row in services.cluster.members()
              if row.state == "alive" and row.id != membership.me.id and row.addresses]
    return {
        "secrets": [secret.reveal() for secret in config.secrets],
        "seeds": [membership.me.addresses[0], *others][:MAX_SEEDS],
        "options": {name: ALL_OPTIONS[name].kind.show(config.value(ALL_OPTIONS[name])) for name in CLUSTER_WIDE},
        "listeners": {
            "s3.listen": config.s3.listen, "gateway.listen": config.gateway.listen,
            "gateway.share_listen": config.gateway.share_listen, "s3.website_listen": config.s3.website_listen,
        },
        "has_https": config.gateway.tls_cert is not None, "has_auto_https": config.gateway.auto_https == "on",
    }
