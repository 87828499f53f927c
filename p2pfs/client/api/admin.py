"""Client methods for cluster administration and access control."""

import os
from collections.abc import Callable, Sequence
from functools import partial

from p2pfs import errors
from p2pfs.buckets.verbs import PARITY, BucketParity, ParityRequest
from p2pfs.client.answers import BucketQuota, Granted
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import check_finite, checks_arguments, ref_text
from p2pfs.client.part_files import local_path
from p2pfs.client.rpc.routes import Route
from p2pfs.formats.crypt import is_link, without_key
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.protocol.limits import LIMITED, requested
from p2pfs.protocol.verbs import Tick
from p2pfs.transfers.verbs import TRANSFERS, Transfer
lazy from p2pfs.access import verbs as access
lazy from p2pfs.access.verbs import AccessKey, AccessToken, Invited, NewAccessKey
lazy from p2pfs.admin import verbs
lazy from p2pfs.admin.status_verbs import FACTS, METRICS, PEERS, STATUS, Facts, FactsRequest, Peer, Status
lazy from p2pfs.admin.verbs import Audited, CanStop, Collected, Drained, DrainStep, Forgotten, Impact, Revoked
lazy from p2pfs.buckets.gateway_verbs import CHANGE, ROWS, RowQuery
lazy from p2pfs.buckets.rows import OBJECT, PART, VERSION, bucket_row_key, to_bucket
lazy from p2pfs.buckets.transactions import write_bucket
lazy from p2pfs.client import client_certificate
lazy from p2pfs.conversion.verbs import CONVERT, RAISE, Converted, ConvertRequest, Raised, RaiseRequest
lazy from p2pfs.repair.verbs import AuditStep, Scrubbed, ScrubStep


@checks_arguments
class AdminApi(ClientBase):
    """Manages members, background work, access keys, tokens and certificates."""

    def transfers(self) -> list[Transfer]:
        """Return the stores and gets in progress on this node, oldest first."""
        return self._call(TRANSFERS, None).transfers

    def peers(self) -> list[Peer]:
        """Return all members of the cluster, including this node."""
        return list(self._rows(PEERS, None))

    def status(self) -> Status:
        """Return the health of the node and the cluster. See docs/MONITORING.md."""
        return self._call(STATUS, None)

    def metrics(self) -> str:
        """Return the node's metrics in the Prometheus text format. See docs/MONITORING.md."""
        return self._call(METRICS, None).decode("utf-8")

    def facts(self) -> list[Facts]:
        """Collect diagnostics from every node, the connected node first. This takes a few seconds.

        `p2pfs.client.doctor` interprets the result.
        """
        rows = self._rows(FACTS, FactsRequest(all=True))
        others = list(rows)
        return [rows.end, *others]

    def own_facts(self) -> Facts:
        """Like `facts`, for the connected node alone."""
        return self._call(FACTS, FactsRequest())

    # Maintenance runs on the node, and continues if the client stops waiting.

    def audit(self, *, wait: bool = False, progress: Callable[[AuditStep], None] | None = None) -> Audited:
        """Start an audit: the node fetches its missing blocks and drops those that belong on other nodes.

        Returns immediately or, with `wait`, when a pass that began after the request has finished.
        """
        return self._run(verbs.AUDIT, verbs.Wait(bool(wait)), progress)

    def scrub(self, *, wait: bool = False, progress: Callable[[ScrubStep], None] | None = None) -> Scrubbed:
        """Start a scrub, which rereads and rehashes all of the node's blocks. With `wait`, return when it is done."""
        return self._run(verbs.SCRUB, verbs.Wait(bool(wait)), progress)

    def gc(
        self, *, dry_run: bool = False, progress: Callable[[AuditStep], None] | None = None, empty_trash: bool = False
    ) -> Collected:
        """Delete the node's unreferenced blocks whose grace period has ended. With `dry_run`, only count them.

        `empty_trash` ends that period for everything removed so far, which then cannot be restored. Running writes are
        safe.
        """
        return self._run(verbs.GC, verbs.GcRequest(bool(dry_run), bool(empty_trash)), progress)

    def drain(
        self, *, wait: bool = False, cancel: bool = False, progress: Callable[[DrainStep], None] | None = None,
        dry_run: bool = False,
    ) -> Drained:
        """Move the node's shards to the other nodes permanently. `cancel` reverses the drain.

        Returns immediately or, with `wait`, when the other nodes have everything. Raises TooFewNodes or Refused if they
        cannot hold the data. `dry_run` only makes these checks and returns the present state.
        """
        return self._run(verbs.DRAIN, verbs.DrainRequest(bool(wait), bool(cancel), bool(dry_run)), progress)

    def can_stop(self, *, progress: Callable[[AuditStep], None] | None = None) -> CanStop:
        """Check whether the node can be stopped safely. It asks its peers about every live block that it holds."""
        return self._run(verbs.CANSTOP, Tick(), progress)

    def raise_copies(
        self, ref: str | None = None, *, replicas: int | None = None,
        progress: Callable[[AuditStep], None] | None = None,
    ) -> Raised:
        """Raise the replica count of a pin, or of all pins, to `replicas` or the cluster's current setting.

        The count is never lowered. Returns once the change is recorded; audits then create the replicas.
        """
        return self._run(RAISE, RaiseRequest(ref, replicas), progress)

    def convert(
        self, refs: str | Sequence[str] | None = None, *, parity: str | None = None, replicas: int | None = None,
        wait: bool = False, progress: Callable[[Backlog], None] | None = None,
    ) -> Converted:
        """Convert stored content to `parity`, such as "4+2", or to `replicas`. The nodes do it in the background.

        A REF is a name with all its versions, a root, or `s3://BUCKET[/PREFIX]`; None means everything.
        Returns once the change is recorded or, with `wait`, done. Raises Refused if the cluster cannot carry the code.
        """
        names = [without_key(ref_text(it)) for it in ([refs] if isinstance(refs, str) else refs or ())]
        if refs is not None and not names:
            raise errors.UsageError("convert: refs is empty; None converts everything")
        return self._run(CONVERT, ConvertRequest(parity, replicas, tuple(names), bool(wait)), progress)

    def forget_impact(self, member: str) -> Impact:
        """Return what `forget` or `revoke` of a dead member may lose. Raises NotFound, Refused."""
        request = verbs.ImpactRequest(member=_reject_link(member))
        return self._calls.call(self._deadline(), verbs.IMPACT, request, route=Route.REPEATABLE)

    def forget(self, member: str) -> Forgotten:
        """Permanently remove a dead member, by name or ID. Raises NotFound, and Refused if the member is alive."""
        return self._call(verbs.FORGET, verbs.ByMember(_reject_link(member)))

    def revoke(self, who: str) -> Revoked:
        """Permanently ban a member (by name or ID, alive or not) or a client (by ID) on every node.

        Anyone who knows the cluster secret can rejoin under another ID, so rotate it. Raises NotFound, Refused.
        """
        return self._call(verbs.REVOKE, verbs.ByMember(_reject_link(who)))

    def grant(
        self, name: str, path: str | os.PathLike[str], *, role: str = LIMITED, expires_s: float,
        read: str | Sequence[str] = (), write: str | Sequence[str] = (),
    ) -> Granted:
        """Create a directory for `tls_dir` with a client key and a certificate for a role (read, store or admin).

        In place of a role, `read` and `write` give prefixes of names, such as "nlp/", or "*" for everything. What may
        be written may also be read and removed.

        The key is generated locally and never leaves `path`. Raises Refused if `path` exists or the cluster uses the
        operator's own certificate authority; also UsageError, Forbidden.
        """
        wanted = access.GrantRequest(name, role, int(check_finite(expires_s)), "", _prefixes(read), _prefixes(write))
        requested(role, wanted.read, wanted.write)  # a mistake needs no node, and no directory
        return client_certificate.grant(self._calls, self._deadline(), wanted, local_path(path))

    def invite(self, *, lasts_s: float = 3600.0, once: bool = False) -> Invited:
        """Create an invitation that admits any number of machines for `lasts_s` seconds, or just one with `once`.

        Raises Refused if the node has no cluster secret.
        """
        return self._call(access.INVITE, access.InviteRequest(check_finite(lasts_s), bool(once)))

    def token(
        self, *, role: str = LIMITED, expires_s: float, read: str | Sequence[str] = (), write: str | Sequence[str] = ()
    ) -> AccessToken:
        """Create an HTTP token for a role (read, store or admin) that every node of the cluster accepts.

        `read` and `write` are as for `grant`. With neither them nor a role, a limited caller gets its own limit.

        If the caller uses a certificate, the token does not outlast it. `revoke` invalidates a token by its ID. Raises
        Forbidden if the role has more rights than the caller; also UsageError.
        """
        seconds = int(check_finite(expires_s))
        return self._call(access.TOKEN, access.TokenRequest(role, seconds, "", "", _prefixes(read), _prefixes(write)))

    def bucket_parity(self, bucket: str, setting: str | None = None) -> BucketParity:
        """Return how a bucket stores new objects, after changing the setting if given: `K+M`, `off` or `default`.

        Existing objects stay as they are. Raises NotFound, Forbidden, and Refused if the cluster cannot carry the code.
        """
        return self._call(PARITY, ParityRequest(bucket, setting))

    def bucket_quota(self, bucket: str, quota: int | None = None) -> BucketQuota:
        """Return a bucket's usage and quota, after setting the quota if given (in bytes; 0 means no limit).

        Works only over the control socket. Data above the quota is kept. Raises NotFound, Forbidden.
        """
        used = sum(self._call(ROWS, RowQuery(usage=[kind, bucket])).usage[1] for kind in (OBJECT, VERSION, PART))
        while (row := self._call(ROWS, RowQuery([bucket_row_key(bucket)])).places[0]) is not None:
            settings = to_bucket(row)
            if quota in (None, settings.quota):
                return BucketQuota(bucket, used, settings.quota)
            self._call(CHANGE, write_bucket(settings.replace(quota=quota)))  # applies only if the row is unchanged
        raise errors.NotFound(f"there is no bucket {bucket!r}")

    def new_access_key(
        self, *, role: str = "store", bucket: str | None = None, access_key: str | None = None,
        secret_key: str | None = None, name: str = "", expires_s: float | None = None, prefix: str | None = None,
    ) -> NewAccessKey:
        """Create an S3 access key for all buckets, or for those in `bucket`, which are separated by commas.

        The key and the secret are random unless given. `name` is a label. `prefix` restricts the key to one folder of
        its buckets. The role `backup` is `store` without deleting and overwriting; `restic` also deletes restic's
        locks.

        Raises Refused if the key exists; also UsageError, Forbidden.
        """
        request = access.NewKey(
            role, bucket, access_key, secret_key, name, expires_s and check_finite(expires_s), prefix
        )
        return self._call(access.CREATE_KEY, request)

    def test_alert(self) -> dict[str, str]:
        """Send a message to each target in the node's `[alerts]`, and return its error or "". Raises ConfigError."""
        return self._call(verbs.TEST_ALERTS, None)

    def access_keys(self) -> list[AccessKey]:
        """Return all access keys, without their secrets."""
        return access.all_keys(partial(self._calls.call, self._deadline(), access.LIST_KEYS)).keys

    def remove_access_key(self, access_key: str) -> AccessKey:
        """Remove an access key from all nodes. Raises NotFound."""
        return self._call(access.REMOVE_KEY, access.ByKey(access_key))


def _reject_link(member: str) -> str:
    if is_link(member):
        raise errors.UsageError("that is a link, not a member; use rm to remove its content")
    return member


def _prefixes(given: str | Sequence[str]) -> tuple[str, ...]:
    return (given,) if isinstance(given, str) else tuple(given)
