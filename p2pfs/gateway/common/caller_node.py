"""The node client that handlers of the HTTP gateway get: it knows the request's caller, and what that may do."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import Principal
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import MAX_ORIGIN_CHARS, Origin
from p2pfs.pins.gateway_verbs import BROWSE, BrowsedPage, BrowseRequest, Scan

TOKEN_ID_CHARS = 8


class Checks(ABC):
    """What a caller may do with buckets and objects. Nothing has a default, so no check can be forgotten."""

    @abstractmethod
    def may_show(self, name: str) -> bool:
        """Return whether a listing may contain this name and its CID."""

    @abstractmethod
    def may_list_bucket(self, bucket: str) -> bool:
        """Return whether a list of buckets may contain this one."""

    @abstractmethod
    def authorize(
        self, action: str, bucket: str, key: str = "", version: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Raise Forbidden or NotFound unless an S3 request with these headers may perform the action."""

    @abstractmethod
    def authorize_listing(self, action: str, bucket: str, prefix: str, delimiter: str = "") -> str:
        """Like `authorize`. Return the prefix that is to be listed, which may be a longer one."""

    @abstractmethod
    def may_overwrite(self, bucket: str, key: str) -> bool:
        """Return whether an upload may replace an object."""

    def may(self, action: str, bucket: str, key: str = "", version: str = "") -> bool:
        """Return whether `authorize` passes."""
        try:
            self.authorize(action, bucket, key, version)
        except (errors.Forbidden, errors.NotFound):
            return False
        return True

    def may_list_all(self, action: str, bucket: str, prefix: str = "") -> bool:
        """Return whether `authorize_listing` passes for all keys with this prefix."""
        try:
            return self.authorize_listing(action, bucket, prefix) == prefix
        except (errors.Forbidden, errors.NotFound):
            return False


class AllowAll(Checks):
    """For a token, whose role each route checks and whose limit the node does, and a link, which the node resolves."""

    def may_show(self, name: str) -> bool:
        """Allow it."""
        return True

    def may_list_bucket(self, bucket: str) -> bool:
        """Allow it."""
        return True

    def authorize(
        self, action: str, bucket: str, key: str = "", version: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Allow it."""

    def authorize_listing(self, action: str, bucket: str, prefix: str, delimiter: str = "") -> str:
        """Allow it."""
        return prefix

    def may_overwrite(self, bucket: str, key: str) -> bool:
        """Allow it."""
        return True


class CallerNode(NodeClient):
    """A node client for one request."""

    def __init__(self, node: NodeClient, request: Request, principal: Principal, checks: Checks) -> None:
        vars(self).update(vars(node))  # shares its connections and caches
        self.principal, self.checks, self._key_id = principal, checks, principal.key_id
        self.confirm_caller: Callable[[], object] = bool
        """Raises if the caller has lost its rights. A slow download of a folder must not go on to later files."""
        if principal.access_key or principal.user:
            address = (request.remote_addr or "")[:MAX_ORIGIN_CHARS]
            self.origin = Origin("", principal.access_key, address, user=principal.user)

    @property
    def author(self) -> str:
        """What a new version says about who has stored it."""
        principal = self.principal
        return principal.user or principal.access_key or f"token {principal.id[:TOKEN_ID_CHARS]}"

    def browse(self, scan: Scan, bucket: str = "", state: str = "live") -> BrowsedPage:
        """Return what the caller may list of a page of pins or of a bucket's objects."""
        self.confirm_caller()
        if bucket:
            action = "ListBucket" if state == "live" else "ListBucketVersions"
            delimiter = "" if scan.is_recursive else "/"
            prefix = self.checks.authorize_listing(action, bucket, scan.folder + scan.begins, delimiter)
            scan = scan._replace(begins=prefix.removeprefix(scan.folder))
        elif self.principal.is_limited:
            return BrowsedPage([], None)
        return self.transport.call(BROWSE, BrowseRequest(scan, bucket, state))

    def require_token(self, what: str) -> None:
        """Raise Forbidden if the caller is anonymous."""
        if self.principal.is_anonymous:
            raise errors.Forbidden(f"{what} are not shown without a token; log in")
