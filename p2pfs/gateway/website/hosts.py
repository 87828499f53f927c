"""Maps a request's host name to a bucket, and keeps sites off the console's host names.

Browsers share cookies among all ports of a host, so a port of its own does not separate a site from the console.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.gateway.common.session_cookie import has_session_cookie
from p2pfs.s3_formats.error_codes import S3Error

_HOST = re.compile(r"([a-z0-9.-]{1,254})(:[0-9]{1,5})?")
_HINT = "Sites are served as BUCKET.DOMAIN for each of [s3] website_domains, or under a bucket name that has a dot"


class Hosts:
    """The host names under which sites are served."""

    def __init__(self, domains: Iterable[str] = (), console_names: Iterable[str] = ()) -> None:
        self._suffixes = sorted((f".{domain}" for domain in domains), key=len, reverse=True)
        self._console_names = frozenset(console_names)

    def bucket(self, host: str, cookies: str = "") -> str:
        """Return the bucket for a Host header, which is then also safe to use in a URL. Raises S3Error."""
        match = _HOST.fullmatch(host.lower())
        name = match[1].removesuffix(".") if match else ""
        # The console answers under any name. Its cookie shows one that the configuration does not list.
        if name in self._console_names or has_session_cookie(cookies):
            raise S3Error("AccessDenied", "The console uses this host name, so no site is served under it")
        bucket = next((name.removesuffix(it) for it in self._suffixes if name.endswith(it)), name)
        if "." not in name or not is_bucket_name(bucket):  # `localhost` and machine names lead to the console
            raise S3Error("NoSuchBucket", f"This host name is not that of a site. {_HINT}")
        return bucket
