"""Client methods for cluster administration and access control."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.access.key_format import list_keys
from p2pfs.client.answers import Peer, Transfer
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import check_finite, checks_arguments, ref_text
from p2pfs.client.parity_answers import ConvertStep
from p2pfs.client.part_files import local_path
from p2pfs.client.reports import (
    AccessKey,
    AccessToken,
    Audited,
    AuditStep,
    BucketParity,
    BucketQuota,
    CanStop,
    Collected,
    Converted,
    Drained,
    DrainStep,
    Facts,
    Forgotten,
    Granted,
    Impact,
    Invited,
    NewAccessKey,
    Raised,
    Revoked,
    Scrubbed,
    ScrubStep,
    Status,
)
from p2pfs.client.rpc.calls import Tick
from p2pfs.formats.crypt import is_link, without_key
from p2pfs.formats.json_records import decode
from p2pfs.protocol import wire


@checks_arguments
class AdminApi(ClientBase):
    """Manages members, background work, access keys, tokens and certificates."""

    def transfers(self) -> list[Transfer]:
        """Return the stores and gets in progress on this node, oldest first."""
        return decode(_Transfers, self._calls.object(self._deadline(), "TRANSFERS")).transfers

    def peers(self) -> list[Peer]:
        """Return all members of the cluster, including this node."""
        return list(self._calls.rows(self._deadline(), Peer, "PEERS"))

    def status(self) -> Status:
        """Return the health of the node and the cluster. See docs/MONITORING.md."""
        return decode(Status, self._calls.object(self._deadline(), "STATUS"))

    def metrics(self) -> str:
        """Return the node's metrics in the Prometheus text format. See docs/MONITORING.md."""
        return self._calls.request(self._deadline(), "METRICS").decode("utf-8")

    def facts(self) -> list[Facts]:
        """Collect diagnostics from every node, the connected node first. This takes a few seconds.

        `p2pfs.client.doctor` interprets the result.
        """
        parts = self._calls.stream(self._deadline(), "FACTS", body=wire.dump_json({"all": True}))
        others = [read_facts(line) for part in parts for line in part.splitlines()]
        return [wire.decode_body(Facts, parts.end), *others]

    def own_facts(self) -> Facts:
        """Like `facts`, for the connected node alone."""
        return wire.decode_body(Facts, self._calls.request(self._deadline(), "FACTS", body=b"{}"))

    # Maintenance runs on the node, and continues if the client stops waiting.

    def audit(self, *, wait: bool = False, progress: Callable[[AuditStep], None] | None = None) -> Audited:
        """Start an audit: the node fetches its missing blocks and drops those that belong on other nodes.

        Returns immediately or, with `wait`, when a pass that began after the request has finished.
        """
        return self._calls.run_task(self._deadline(), "AUDIT", {"wait": bool(wait)}, AuditStep, progress, Audited)

    def scrub(self, *, wait: bool = False, progress: Callable[[ScrubStep], None] | None = None) -> Scrubbed:
        """Start a scrub, which rereads and rehashes all of the node's blocks. With `wait`, return when it is done."""
        return self._calls.run_task(self._deadline(), "SCRUB", {"wait": bool(wait)}, ScrubStep, progress, Scrubbed)

    def gc(
        self, *, dry_run: bool = False, progress: Callable[[AuditStep], None] | None = None, empty_trash: bool = False
    ) -> Collected:
        """Delete the node's unreferenced blocks whose grace period has ended. With `dry_run`, only count them.

        `empty_trash` ends that period for everything removed so far, which then cannot be restored. Running writes are
        safe.
        """
        flags = {"dry_run": bool(dry_run)} | ({"empty_trash": True} if empty_trash else {})
        return self._calls.run_task(self._deadline(), "GC", flags, AuditStep, progress, Collected)

    def drain(
        self, *, wait: bool = False, cancel: bool = False, progress: Callable[[DrainStep], None] | None = None,
        dry_run: bool = False,
    ) -> Drained:
        """Move the node's shards to the other nodes permanently. `cancel` reverses the drain.

        Returns immediately or, with `wait`, when the other nodes have everything. Raises TooFewNodes or Refused if they
        cannot hold the data. `dry_run` only makes these checks and returns the present state.
        """
        options = {"wait": bool(wait), "cancel": bool(cancel), **({"dry_run": True} if dry_run else {})}
        return self._calls.run_task(self._deadline(), "DRAIN", options, DrainStep, progress, Drained)

    def can_stop(self, *, progress: Callable[[AuditStep], None] | None = None) -> CanStop:
        """Check whether the node can be stopped safely. It asks its peers about every live block that it holds."""
        return self._calls.run_task(self._deadline(), "CANSTOP", {}, AuditStep, progress, CanStop)

    def raise_copies(
        self, ref: str | None = None, *, replicas: int | None = None,
        progress: Callable[[AuditStep], None] | None = None,
    ) -> Raised:
        """Raise the replica count of a pin, or of all pins, to `replicas` or the cluster's current setting.

        The count is never lowered. Returns once the change is recorded; audits then create the replicas.
        """
        options = {"ref": ref, "replicas": replicas}
        given = {name: value for name, value in options.items() if value is not None}
        return self._calls.run_task(self._deadline(), "RAISE", given, AuditStep, progress, Raised)

    def convert(
        self, refs: str | Sequence[str] | None = None, *, parity: str | None = None, replicas: int | None = None,
        wait: bool = False, progress: Callable[[ConvertStep], None] | None = None,
    ) -> Converted:
        """Convert stored content to `parity`, such as "4+2", or to `replicas`. The nodes do it in the background.

        A REF is a name with all its versions, a root, or `s3://BUCKET[/PREFIX]`; None means everything.
        Returns once the change is recorded or, with `wait`, done. Raises Refused if the cluster cannot carry the code.
        """
        names = [without_key(ref_text(it)) for it in ([refs] if isinstance(refs, str) else refs or ())]
        if refs is not None and not names:
            raise errors.UsageError("convert: refs is empty; None converts everything")
        options = {"refs": names, "parity": parity, "replicas": replicas, "wait": bool(wait)}
        given = {name: value for name, value in options.items() if value is not None}
        return self._calls.run_task(self._deadline(), "CONVERT", given, ConvertStep, progress, Converted)

    def forget_impact(self, member: str) -> Impact:
        """Return what `forget` or `revoke` of a dead member may lose. Raises NotFound, Refused."""
        return self._calls.run_task(self._deadline(), "IMPACT", {"member": _reject_link(member)}, Tick, None, Impact)

    def forget(self, member: str) -> Forgotten:
        """Permanently remove a dead member, by name or ID. Raises NotFound, and Refused if the member is alive."""
        return decode(Forgotten, self._calls.object(self._deadline(), "FORGET", _reject_link(member)))

    def revoke(self, who: str) -> Revoked:
        """Permanently ban a member (by name or ID, alive or not) or a client (by ID) on every node.

        Anyone who knows the cluster secret can rejoin under another ID, so rotate it. Raises NotFound, Refused.
        """
        return decode(Revoked, self._calls.object(self._deadline(), "REVOKE", _reject_link(who)))

    def grant(self, name: str, path: str | os.PathLike[str], *, role: str, expires_s: float) -> Granted:
        """Create a directory for `tls_dir` with a client key and a certificate for a role (read, store or admin).

        The key is generated locally and never leaves `path`. Raises Refused if `path` exists or the cluster uses the
        operator's own certificate authority; also UsageError, Forbidden.
        """
        from p2pfs.client import client_certificate

        seconds = int(check_finite(expires_s))
        return client_certificate.grant(self._calls, self._deadline(), name, role, seconds, local_path(path))

    def invite(self, *, lasts_s: float = 3600.0, once: bool = False) -> Invited:
        """Create an invitation that admits any number of machines for `lasts_s` seconds, or just one with `once`.

        Raises Refused if the node has no cluster secret.
        """
        options = {"lasts_s": check_finite(lasts_s), "once": bool(once)}
        return decode(Invited, self._calls.query(self._deadline(), "INVITE", options))

    def token(self, *, role: str, expires_s: float) -> AccessToken:
        """Create an HTTP token for a role (read, store or admin) that every node of the cluster accepts.

        If the caller uses a certificate, the token does not outlast it. `revoke` invalidates a token by its ID. Raises
        Forbidden if the role has more rights than the caller; also UsageError.
        """
        request = {"role": role, "seconds": int(check_finite(expires_s))}
        return decode(AccessToken, self._calls.query(self._deadline(), "TOKEN", request))

    def bucket_parity(self, bucket: str, setting: str | None = None) -> BucketParity:
        """Return how a bucket stores new objects, after changing the setting if given: `K+M`, `off` or `default`.

        Existing objects stay as they are. Raises NotFound, Forbidden, and Refused if the cluster cannot carry the code.
        """
        request = {"bucket": bucket, "setting": setting}
        return decode(BucketParity, self._calls.query(self._deadline(), "PARITY", request))

    def bucket_quota(self, bucket: str, quota: int | None = None) -> BucketQuota:
        """Return a bucket's usage and quota, after setting the quota if given (in bytes; 0 means no limit).

        Works only over the control socket. Data above the quota is kept. Raises NotFound, Forbidden.
        """
        from p2pfs.buckets.rows import OBJECT, PART, VERSION  # its model would slow every command's start

        def query(**request: Any) -> dict[str, Any]:
            return self._calls.query(self._deadline(), "ROWS", request)

        row_key = ["bucket", "", bucket, 0]
        used = sum(query(usage=[kind, bucket])["usage"][1] for kind in (OBJECT, VERSION, PART))
        while (row := query(places=[row_key])["places"][0]) is not None:
            value = wire.parse_json(row[5].encode(), dict)
            if quota is None or quota == value.get("quota", 0):
                return BucketQuota(bucket, used, value.get("quota", 0))
            value["quota"] = quota
            changed = wire.dump_json({key: it for key, it in value.items() if it != 0}).decode()
            change = {"rows": [[*row_key, changed]], "seen": [[*row_key, row[4]]], "empty": []}
            self._calls.query(self._deadline(), "CHANGE", change)  # applies only if the row is unchanged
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
        request = {
            "do": "create-restricted",  # unlike `new`, no node accepts this and ignores a limit
            "role": role, "bucket": bucket, "access_key": access_key, "secret_key": secret_key, "name": name,
            "expires_s": expires_s and check_finite(expires_s), "prefix": prefix,
        }
        return decode(NewAccessKey, self._calls.query(self._deadline(), "KEYS", request))

    def test_alert(self) -> dict[str, str]:
        """Send a message to each target in the node's `[alerts]`, and return its error or "". Raises ConfigError."""
        return decode(dict[str, str], self._calls.object(self._deadline(), "ALERTS", "test"))

    def access_keys(self) -> list[AccessKey]:
        """Return all access keys, without their secrets."""
        deadline = self._deadline()
        return decode(_AccessKeys, list_keys(lambda body: self._calls.request(deadline, "KEYS", body=body))).keys

    def remove_access_key(self, access_key: str) -> AccessKey:
        """Remove an access key from all nodes. Raises NotFound."""
        request = {"do": "remove", "access_key": access_key}
        return decode(AccessKey, self._calls.query(self._deadline(), "KEYS", request))


class _Transfers(NamedTuple):
    transfers: list[Transfer]


class _AccessKeys(NamedTuple):
    keys: list[AccessKey]


def _reject_link(member: str) -> str:
    if is_link(member):
        raise errors.UsageError("that is a link, not a member; use rm to remove its content")
    return member


def read_facts(line: bytes) -> Facts:
    """Parse one member's relayed diagnostics. Invalid data becomes that member's `error` instead of failing them all.

    Raises ProtocolError if the line does not even identify the member.
    """
    try:
        return wire.decode_body(Facts, line)
    except errors.ProtocolError as error:
        row = wire.parse_json(line, dict)
        identity: dict[str, object] = {name: row[name] for name in ("name", "id", "version", "state") if name in row}
        return decode(Facts, identity | {"error": f"its response is invalid: {error}"})
