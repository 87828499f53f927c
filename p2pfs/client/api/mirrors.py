"""Client methods for mirrors (docs/MIRROR.md)."""

import os
from collections.abc import Callable, Sequence
from typing import Any

from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import check_finite, checks_arguments
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.formats.json_records import decode
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress
lazy from p2pfs.client.mirror_credentials import read_credentials, read_secrets
lazy from p2pfs.mirror.verbs import LIST_MIRRORS, MIRRORS, Command, MirrorEntry, MirrorResult, MirrorState

OnEntry = Callable[[MirrorEntry], None]


@checks_arguments
class MirrorsApi(ClientBase):
    """Manages this cluster's copies of others. `report` gets each entry, and `as_of` is a Unix time in seconds."""

    def add_mirror(
        self, name: str, source: str, *, credentials: str | os.PathLike[str] | None = None, profile: str | None = None,
        retain_s: float | None = None, interval_s: float | None = None, rate: int | None = None,
        only: Sequence[str] | None = None, adopt: bool = False,
    ) -> MirrorState:
        """Start copying a cluster at `HOST:PORT[,...]` or the S3 server at a URL, or change the given settings.

        `only` has `s3://BUCKET[/PREFIX]` and patterns of pins. With `adopt`, buckets of the same names become copies.
        """
        for seconds in (retain_s, interval_s):
            check_finite(seconds or 0)
        return self._ask_mirror(
            "add", name, source=source, retain_s=retain_s, interval_s=interval_s, rate=rate, adopt=bool(adopt),
            only=None if only is None else list(filter(None, [only] if isinstance(only, str) else only)),
            credentials=None if credentials is None else read_credentials(os.fspath(credentials), source, profile),
        ).mirror

    def mirrors(self) -> list[MirrorState]:
        """Return this cluster's mirrors."""
        return self._call(LIST_MIRRORS, None).mirrors

    def list_mirror(self, name: str, report: OnEntry, *, removed: bool = False) -> MirrorState:
        """Report a mirror's buckets, access keys, pins and failures, or else all that it retains."""
        return self._ask_mirror("entries", name, report, removed=bool(removed)).mirror

    def sync_mirror(
        self, name: str, *, wait: bool = False, report: OnEntry | None = None, progress: OnProgress | None = None
    ) -> MirrorResult:
        """Start a round. After `wait`, the copy is complete unless there are `problems` or a `mirror.error`."""
        return self._ask_mirror("sync", name, report, progress, wait=bool(wait))

    def verify_mirror(
        self, name: str, *, secret_file: str | os.PathLike[str] | None = None, report: OnEntry | None = None,
        progress: OnProgress | None = None,
    ) -> MirrorResult:
        """Compare everything and copy what is lacking. Report what fails, and the keys that a promotion would miss."""
        return self._ask_mirror("verify", name, report, progress, secrets=_secrets(secret_file))

    def acknowledge_mirror(self, name: str) -> MirrorState:
        """End the alert about a mass deletion, so that what was deleted can expire."""
        return self._ask_mirror("acknowledge", name).mirror

    def restore_from_mirror(
        self, name: str, what: str, target: str, *, as_of: float | None = None, incomplete: bool = False,
        report: OnEntry | None = None,
    ) -> MirrorResult:
        """Give `s3://BUCKET[/PREFIX]` as it was the name `s3://NEW_BUCKET`, or a pin a new name."""
        return self._ask_mirror(
            "restore", name, report, source=what, target=target, as_of_ms=_ms(as_of), incomplete=bool(incomplete)
        )

    def promote_mirror(
        self, name: str, *, as_of: float | None = None, incomplete: bool = False, force: bool = False,
        dry_run: bool = False, secret_file: str | os.PathLike[str] | None = None, report: OnEntry | None = None,
        sync: bool = True, progress: OnProgress | None = None,
    ) -> MirrorResult:
        """Run a last round, stop following, and make a complete state this cluster's own.

        There is no round with `as_of`, or without `sync`. With `force`, keys may be missing, and settings may differ.
        """
        return self._ask_mirror(
            "promote", name, report, progress, as_of_ms=_ms(as_of), incomplete=bool(incomplete), force=bool(force),
            dry_run=bool(dry_run), secrets=_secrets(secret_file), sync=bool(sync),
        )

    def prune_mirror(self, name: str, *, as_of: float | None = None, force: bool = False) -> MirrorResult:
        """Delete a promoted mirror's history after a time, by default after the promoted state. That takes `force`."""
        return self._ask_mirror("prune", name, as_of_ms=_ms(as_of), force=bool(force))

    def remove_mirror(self, name: str, *, force: bool = False, discard_copy: bool = False) -> MirrorState:
        """Remove a mirror, and return what it was. A promoted one's history takes `force`, a copy `discard_copy`."""
        return self._ask_mirror("remove", name, force=bool(force), discard_copy=bool(discard_copy)).mirror

    def _ask_mirror(
        self, do: Any, name: str, report: OnEntry | None = None, progress: OnProgress | None = None, **fields: Any
    ) -> MirrorResult:
        parts = self._calls.stream(self._deadline(), MIRRORS, Command(do, name, **fields))
        for part in parts:
            row = wire.parse_json(part, dict)
            if report and "outcome" in row:
                report(decode(MirrorEntry, row))
            elif progress and "bytes" in row:
                progress(decode(Progress, row))
        return parts.end


def _ms(seconds: float | None) -> int | None:
    if seconds is None:
        return None
    check_finite(seconds)
    return max(0, round(1000 * seconds))


def _secrets(path: str | os.PathLike[str] | None) -> list[str]:
    return [] if path is None else read_secrets(os.fspath(path))
