"""Handles INVITE and JOIN, with which a new node joins the cluster (docs/internals/PROTOCOL.md)."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access import verbs
from p2pfs.access.invitations import Invitations
from p2pfs.access.node_identity import Identity
from p2pfs.access.verbs import Invited, InviteRequest, JoinRequest, JoinResponse
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, Config
from p2pfs.disks.local_store import LocalStore
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol import wire

log = logging.getLogger(__name__)
MAX_SEEDS = 3
"""Maximum number of seed addresses given to a new node."""
MAX_NAME = 63


@dataclass
class JoinHandlers:
    """Invites machines, and gives them what a member needs."""

    config: Callable[[], Config]
    identity: Identity
    local: LocalStore
    cluster: Cluster
    invitations: Invitations

    @handles(verbs.INVITE)
    def invite(self, session: Session, request: InviteRequest) -> Invited:
        """Create an invitation that can be redeemed at this node."""
        ttl_s, is_once = request
        require_secret(self.config())
        token, invitation = self.local.run(
            self.invitations.invite, self.cluster.membership.me.addresses[0], self.identity.clusters[0],
            float(ttl_s), is_once,
        )
        log.info("invitation %s is open", invitation.id, extra={"once": is_once, "lasts_s": ttl_s})
        address = self.cluster.membership.me.addresses[0]
        return Invited(token, invitation.id, invitation.expires, is_once, invitation.cluster, address)

    @handles(verbs.JOIN)
    def join(self, session: Session, request: JoinRequest) -> JoinResponse:
        """Send an invited node its configuration. A single-use invitation is durably marked as used first."""
        version, name = request
        if version != wire.VERSION:
            raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {version[:40]}")
        if not name.isprintable() or len(name) > MAX_NAME:
            raise errors.UsageError(f"a node's name must have at most {MAX_NAME} printable characters")
        id = str(session.peer.id)
        joiner = f"{name} at {session.peer.address}"
        self.local.run(self.invitations.redeem, id, joiner)
        log.info("%s joins by the invitation %s", joiner, id)
        is_name_taken = any(member.name == name for member in self.cluster.members())
        return self.join_config()._replace(is_name_taken=is_name_taken)

    def join_config(self) -> JoinResponse:
        """Return what a new node needs: the secrets, seed addresses, shared options, and how this one serves."""
        config, membership = self.config(), self.cluster.membership
        others = [row.addresses[0] for row in self.cluster.members()
                  if row.state == "alive" and row.id != membership.me.id and row.addresses]
        return JoinResponse(
            secrets=[secret.reveal() for secret in config.secrets],
            seeds=[membership.me.addresses[0], *others][:MAX_SEEDS],
            options={name: ALL_OPTIONS[name].kind.show(config.value(ALL_OPTIONS[name])) for name in CLUSTER_WIDE},
            listeners={
                "s3.listen": config.s3.listen, "gateway.listen": config.gateway.listen,
                "gateway.share_listen": config.gateway.share_listen, "s3.website_listen": config.s3.website_listen,
            },
            has_https=config.gateway.tls_cert is not None, has_auto_https=config.gateway.auto_https == "on",
        )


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
