"""The part of a client that looks after nodes, and after who may use them."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client.answers import Peer, Transfer
from p2pfs.client.api.base import ClientBase
from p2pfs.client.arguments import checks_arguments
from p2pfs.client.local_files import local_path
from p2pfs.client.parsing import parse, parse_line
from p2pfs.client.reports import (
    AccessKey,
    AccessToken,
    Audited,
    AuditStep,
    BucketQuota,
    CanStop,
    Collected,
    Drained,
    DrainStep,
    Facts,
    Forgotten,
    Granted,
    Invited,
    NewAccessKey,
    Raised,
    Revoked,
    Scrubbed,
    ScrubStep,
    Status,
)
from p2pfs.core.meta.buckets import OBJECT, PART, VERSION
from p2pfs.core.protocol import wire
from p2pfs.crypt import is_link


@checks_arguments
class AdminApi(ClientBase):
    """Members, their work, and the keys, tokens and certificates that they take."""

    def transfers(self) -> list[Transfer]:
        """The stores and gets that run on this node now, the oldest first."""
        rows = self._calls.object(self._deadline(), "TRANSFERS")
        return parse(_Transfers, rows).transfers

    def peers(self) -> list[Peer]:
        """Every member of the cluster, this node among them."""
        return list(self._calls.rows(self._deadline(), Peer, "PEERS"))

    def status(self) -> Status:
        """Health of node and cluster as docs/MONITORING.md explains it."""
        return parse(Status, self._calls.object(self._deadline(), "STATUS"))

    def metrics(self) -> str:
        """The node's metrics in Prometheus text format; docs/MONITORING.md explains each."""
        with self._calls.pool.connection(self._deadline()) as connection:
            return connection.request("METRICS").decode("utf-8")

    def facts(self) -> list[Facts]:
        """What each node runs on and with, the one that is asked first; takes some seconds.

        Raises UnknownVerb when that one is of an older version. `p2pfs.client.diagnosis` judges them.
        """
        from p2pfs.client.diagnosis import read_facts

        parts = self._calls.stream(self._deadline(), "FACTS", body=wire.dump_json({"all": True}))
        others = [read_facts(line) for part in parts for line in part.splitlines()]
        return [parse_line(Facts, parts.end), *others]

    # --- look after the cluster ----------------------------------------------------------------------
    # The work is the node's: it goes on when who waits for it does not.

    def audit(self, *, wait: bool = False, progress: Callable[[AuditStep], None] | None = None) -> Audited:
        """Have the node compare the catalog with its disk now: fetch what is missing, give up what is others'.

        Returns at once, or with `wait` when a pass that began after the request is through.
        """
        return self._calls.work(self._deadline(), "AUDIT", {"wait": bool(wait)}, AuditStep, progress, Audited)

    def scrub(self, *, wait: bool = False, progress: Callable[[ScrubStep], None] | None = None) -> Scrubbed:
        """Have the node re-read and re-hash all its blocks now. Returns at once, or with `wait` when all are."""
        return self._calls.work(self._deadline(), "SCRUB", {"wait": bool(wait)}, ScrubStep, progress, Scrubbed)

    def gc(self, *, dry_run: bool = False, progress: Callable[[AuditStep], None] | None = None) -> Collected:
        """Have the node drop the blocks that no pin wants and whose grace is over; with `dry_run` only count them."""
        return self._calls.work(self._deadline(), "GC", {"dry_run": bool(dry_run)}, AuditStep, progress, Collected)

    def drain(
        self, *, wait: bool = False, cancel: bool = False, progress: Callable[[DrainStep], None] | None = None
    ) -> Drained:
        """Have the node give its shards to the others, for good; `cancel` takes them back.

        Returns at once, or with `wait` when nothing is left here that the others lack. Raises TooFewNodes or Refused
        when the others cannot hold it.
        """
        return self._calls.work(
            self._deadline(), "DRAIN", {"wait": bool(wait), "cancel": bool(cancel)}, DrainStep, progress, Drained
        )

    def can_stop(self, *, progress: Callable[[AuditStep], None] | None = None) -> CanStop:
        """Would anything be missed while the node is off? It asks the others about every wanted block that it has."""
        return self._calls.work(self._deadline(), "CANSTOP", {}, AuditStep, progress, CanStop)

    def raise_copies(
        self, ref: str | None = None, *, replicas: int | None = None,
        progress: Callable[[AuditStep], None] | None = None,
    ) -> Raised:
        """Have a pin, or all, want as many copies as the cluster's setting says now, or `replicas`; never fewer.

        Returns when that is known; the audits make the copies.
        """
        options = {"ref": ref, "replicas": replicas}
        given = {name: value for name, value in options.items() if value is not None}
        return self._calls.work(self._deadline(), "RAISE", given, AuditStep, progress, Raised)

    def forget(self, member: str) -> Forgotten:
        """Strike a dead member, by name or id, for good. Raises NotFound, and Refused for one that lives."""
        return parse(Forgotten, self._calls.object(self._deadline(), "FORGET", _no_link(member)))

    def revoke(self, who: str) -> Revoked:
        """Refuse a member, by name or id and alive or not, or a client by its id: on every node, and for good.

        Who knows the cluster's secret can come back under another id: replace it. Raises NotFound, Refused.
        """
        return parse(Revoked, self._calls.object(self._deadline(), "REVOKE", _no_link(who)))

    def grant(self, name: str, path: str | os.PathLike[str], *, role: str, expires_s: float) -> Granted:
        """Make a folder for `tls_dir`: a key of a client with a role (read, store or admin), and a certificate.

        The key is made here and does not leave `path`. Raises Refused when that exists, and when the authority is the
        operator's own; UsageError; Forbidden.
        """
        from p2pfs.client import grant as client_grant

        seconds = int(_finite(expires_s))
        return client_grant.grant(self._calls, self._deadline(), name, role, seconds, local_path(path))

    def invite(self, *, lasts_s: float = 3600.0, once: bool = False) -> Invited:
        """Have the node open an invitation, for as many machines as come in that time, or for `once` only.

        Raises Refused when the node has no cluster secret.
        """
        options = wire.dump_json({"lasts_s": _finite(lasts_s), "once": bool(once)})
        return parse_line(Invited, self._calls.body(self._deadline(), "INVITE", options))

    def token(self, *, role: str, expires_s: float) -> AccessToken:
        """Make a token for HTTP with a role (read, store or admin), which all nodes of the cluster take.

        One that a client with a certificate makes lasts no longer than that. `revoke` takes it back by its id. Raises
        Forbidden for a role with more rights than one's own, UsageError.
        """
        wishes = wire.dump_json({"role": role, "seconds": int(_finite(expires_s))})
        return parse_line(AccessToken, self._calls.body(self._deadline(), "TOKEN", wishes))

    def bucket_quota(self, bucket: str, quota: int | None = None) -> BucketQuota:
        """How much a bucket may hold; with `quota` (bytes, 0 for no limit) from now on. At the control socket only.

        What is there stays, however much it is. Raises NotFound, Forbidden.
        """
        def ask(**wish: Any) -> dict[str, Any]:
            return wire.parse_json(self._calls.body(self._deadline(), "ROWS", wire.dump_json(wish)), dict)

        place = ["bucket", "", bucket, 0]
        used = sum(ask(usage=[kind, bucket])["usage"][1] for kind in (OBJECT, VERSION, PART))
        while (row := ask(places=[place])["places"][0]) is not None:
            value = wire.parse_json(row[5].encode(), dict)
            if quota is None or quota == value.get("quota", 0):
                return BucketQuota(bucket, used, value.get("quota", 0))
            value["quota"] = quota
            changed = wire.dump_json({key: it for key, it in value.items() if it != 0}).decode()
            change = {"rows": [[*place, changed]], "seen": [[*place, row[4]]], "empty": []}
            self._calls.body(self._deadline(), "CHANGE", wire.dump_json(change))  # if others did not: look again
        raise errors.NotFound(f"there is no bucket {bucket!r}")

    def new_access_key(
        self, *, role: str = "store", bucket: str | None = None, access_key: str | None = None,
        secret_key: str | None = None,
    ) -> NewAccessKey:
        """Make an access key for S3 clients, for one bucket or all, which every node of the cluster takes.

        Key and secret are random where they are not given. Raises Refused when there is such a key; UsageError,
        Forbidden.
        """
        wish = {"do": "new", "role": role, "bucket": bucket, "access_key": access_key, "secret_key": secret_key}
        return parse_line(NewAccessKey, self._calls.body(self._deadline(), "KEYS", wire.dump_json(wish)))

    def access_keys(self) -> list[AccessKey]:
        """The access keys that there are, without their secrets."""
        answer = self._calls.body(self._deadline(), "KEYS", wire.dump_json({"do": "list"}))
        return parse_line(_AccessKeys, answer).keys

    def remove_access_key(self, access_key: str) -> AccessKey:
        """Have no node take an access key any more. Raises NotFound."""
        wish = {"do": "remove", "access_key": access_key}
        return parse_line(AccessKey, self._calls.body(self._deadline(), "KEYS", wire.dump_json(wish)))


class _Transfers(NamedTuple):
    transfers: list[Transfer]


class _AccessKeys(NamedTuple):
    keys: list[AccessKey]


def _no_link(member: str) -> str:
    if is_link(member):
        raise errors.UsageError("that is a link, and no member; what forgets the content of a link is rm")
    return member


def _finite(seconds: float) -> float:
    if not math.isfinite(seconds):
        raise errors.UsageError(f"{seconds} s are no time that ends")
    return seconds
