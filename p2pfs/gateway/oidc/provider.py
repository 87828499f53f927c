"""Talks to one identity provider: its discovery document, its signing keys, and other JSON endpoints.

Nothing is fetched before it is needed, so a provider may start after the node. Source: OpenID Connect Discovery 1.0.
"""

import contextlib
import http.client
import json
import logging
import math
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlencode, urlsplit

from p2pfs import errors, green
from p2pfs.config.oidc import Provider
from p2pfs.config.value_types import is_url
from p2pfs.formats.problems import printable_text
from p2pfs.net import pem

log = logging.getLogger(__name__)

TIMEOUT_S = 5.0
MAX_BYTES = 1024 * 1024
REFRESH_S = 300.0
"""A key that the provider has withdrawn is accepted for this long."""
RETRY_S = 2.0
"""The least time between fetches, which anyone can cause with a token that names an unknown key."""
MAX_STALE_S = 3600.0
"""How long a document is used while the provider does not answer."""

Json = dict[str, Any]


class ProviderError(errors.Unreachable):
    """A provider is down or misconfigured. The message names the cause."""


class _Document:
    """A cached document, which one greenlet at a time fetches."""

    def __init__(self, fetch: Callable[[], Json]) -> None:
        self._fetch = fetch
        self._fetching = green.Semaphore(1)
        self._value: Json = {}
        self._failure = ""
        self._fetched = self._tried = -math.inf

    def get(self, is_outdated: bool = False) -> Json:
        """Return the document. With `is_outdated`, the caller has missed something in it. Raises ProviderError."""
        # While one caller waits for a provider that may hang, the others use what there is.
        max_age_s = MAX_STALE_S if self._fetching.locked() else REFRESH_S
        if is_outdated or time.monotonic() - self._fetched >= max_age_s:
            with self._fetching:
                if time.monotonic() - self._tried >= RETRY_S:
                    self._refresh()
            if self._failure and (is_outdated or time.monotonic() - self._fetched >= MAX_STALE_S):
                raise ProviderError(self._failure)
        return self._value

    def _refresh(self) -> None:
        try:
            self._value, self._failure, self._fetched = self._fetch(), "", time.monotonic()
        except ProviderError as error:
            if str(error) != self._failure:
                log.warning("%s", error)
            self._failure = str(error)
        self._tried = time.monotonic()


class ProviderClient:
    """All greenlets can share an instance. Its methods raise ProviderError."""

    def __init__(self, settings: Provider) -> None:
        self.settings = settings
        self._discovery = _Document(self._discover)
        self._jwks = _Document(self._fetch_keys)

    def error(self, cause: str) -> ProviderError:
        """Return the error for a cause, which may quote the provider."""
        return ProviderError(f"the identity provider {self.settings.name}: {printable_text(cause)}")

    def keys(self, is_outdated: bool = False) -> list[Json]:
        """Return the provider's JSON Web Keys."""
        return [it for it in self._jwks.get(is_outdated)["keys"] if isinstance(it, dict)]

    def check_reachable(self) -> None:
        """Fetch the discovery document, unless that was done just now."""
        self._discovery.get(is_outdated=True)

    def supports(self, field: str, value: str) -> bool:
        """Return whether a list in the discovery document has this value."""
        values = self._discovery.get().get(f"{field}_supported")
        return isinstance(values, list) and value in values

    def has(self, field: str) -> bool:
        """Return whether the discovery document has an optional field."""
        return bool(self._discovery.get().get(field))

    def endpoint(self, field: str) -> str:
        """Return a URL from the discovery document."""
        url = self._discovery.get().get(field)
        if not isinstance(url, str) or not is_url(url):
            raise self.error(f"its discovery document has no valid {field}")
        if urlsplit(url).scheme not in ("https", urlsplit(self.settings.issuer).scheme):
            raise self.error(f"its {field}, {url}, is not https:// as its issuer is")
        return url

    def request(self, url: str, authorization: str = "", form: Mapping[str, str] | None = None) -> Json:
        """GET a JSON object, or POST a form for one. Redirects are not followed: they would carry credentials."""
        try:
            with green.deadline(TIMEOUT_S, "the request"):
                status, body = self._exchange(url, authorization, form)
        except ssl.SSLCertVerificationError as error:
            raise self.error(f"the certificate of {url} is not trusted ({error.verify_message}); see ca_file") from None
        except (OSError, ValueError, http.client.HTTPException, errors.DeadlinePassed) as error:
            raise self.error(f"no answer from {url}: {error}") from None
        if status == 200:
            return self._parse(body, url)
        details: Json = {}
        with contextlib.suppress(ProviderError):
            details = self._parse(body, url)
        reasons = [str(details[it]) for it in ("error", "error_description") if it in details]
        raise self.error(": ".join([f"{url} answered with status {status}", *reasons]))

    def _exchange(self, url: str, authorization: str, form: Mapping[str, str] | None) -> tuple[int, bytes]:
        parts = urlsplit(url)
        headers = {"Accept": "application/json, application/jwk-set+json", "User-Agent": "p2pfs"}
        if authorization:
            headers["Authorization"] = authorization
        if form:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        connection = (
            http.client.HTTPSConnection(parts.netloc, context=self._tls_context()) if parts.scheme == "https"
            else http.client.HTTPConnection(parts.netloc)
        )
        with contextlib.closing(connection):
            target = f"{parts.path or '/'}?{parts.query}".removesuffix("?")
            connection.request("POST" if form else "GET", target, urlencode(form) if form else None, headers)
            with connection.getresponse() as response:
                return response.status, response.read(MAX_BYTES + 1)

    def _tls_context(self) -> ssl.SSLContext:
        path = self.settings.ca_file
        try:
            return green.run_once("oidc-ca", lambda: pem.trusting(path))
        except OSError as error:
            raise self.error(f"cannot use the ca_file {path}: {error.strerror}") from None

    def _parse(self, body: bytes, source: str) -> Json:
        with contextlib.suppress(ValueError, RecursionError):
            if len(body) <= MAX_BYTES and isinstance(document := json.loads(body), dict):
                return document
        raise self.error(f"{source} is not a JSON object of at most {MAX_BYTES} bytes")

    def _discover(self) -> Json:
        issuer = self.settings.issuer
        document = self.request(f"{issuer.rstrip('/')}/.well-known/openid-configuration")
        if document.get("issuer") != issuer:
            raise self.error(f"it calls itself {document.get('issuer')!r}, but [oidc] providers has {issuer!r}; "
                             "they must be equal, including a final slash")
        return document

    def _fetch_keys(self) -> Json:
        if source := self.settings.jwks_file:
            try:
                with open(source, "rb") as file:
                    document = self._parse(file.read(MAX_BYTES + 1), source)
            except OSError as error:
                raise self.error(f"cannot read the jwks_file {source}: {error.strerror}") from None
        else:
            document = self.request(source := self.endpoint("jwks_uri"))
        if not isinstance(document.get("keys"), list):
            raise self.error(f'{source} is not a key set, {{"keys": [...]}}')
        return document
