"""Gives the handler of a limited request components that know nothing beyond the limit (docs/internals/TRUST.md)."""

import copy
from dataclasses import dataclass, field, replace
from typing import NoReturn, cast

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.verbs import Bucket
from p2pfs.catalog.limited_view import limited_view
from p2pfs.net.handler_session import Session
from p2pfs.pins.reach import EVERYWHERE, Followed, LimitedReach
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.undo_removal import Restorer
from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import Right

_COMPONENTS = frozenset(("catalog", "objects", "reach", "resolver", "restorer", "versions"))
"""The attributes that are replaced. A handler that admits limited callers finds names and CIDs only through these."""


@dataclass
class Limiter:
    """Makes the views of the node that limited callers have."""

    resolver: Resolver
    versions: Versions
    restorer: Restorer
    _followed: Followed = field(default_factory=Followed)

    def narrowed[Owner](self, owner: Owner, session: Session, limit: Limit) -> Owner:
        """Return a copy of a component for one request."""
        if not (names := _COMPONENTS.intersection(vars(owner))):
            return owner
        whole, catalog = self.resolver, limited_view(self.resolver.catalog, limit)
        objects = whole.objects if Right.STORE in limit.rights else cast(Objects, _NoBuckets())
        reach = EVERYWHERE if Right.READ in limit.rights else LimitedReach(
            limit, catalog, whole.config().storage.gc_grace, self._followed, whole.fetcher.branch, session.name_root
        )
        versions = replace(self.versions, catalog=catalog)
        views = {
            "catalog": catalog, "objects": objects, "reach": reach, "versions": versions,
            "restorer": replace(self.restorer, catalog=catalog, versions=versions, reach=reach),
            "resolver": replace(whole, catalog=catalog, objects=objects, reach=reach),
        }
        vars(owner := copy.copy(owner)).update({name: views[name] for name in names})
        return owner


class _NoBuckets:
    def buckets(self) -> list[Bucket]:
        return []

    def has_bucket(self, name: str, *_: object) -> bool:
        return False

    has_object = has_bucket

    def bucket(self, name: str, *_: object) -> NoReturn:
        raise errors.NotFound("a limited certificate or token has no buckets; they take an S3 access key")

    find = find_version = list_objects = bucket
