"""The route table of the API: the routes of all subjects, each of which has a module."""

from p2pfs.gateway.api import (
    bucket_routes,
    cluster_disks,
    cluster_routes,
    content_routes,
    file_routes,
    key_routes,
    share_routes,
)

ROUTES = (
    *content_routes.ROUTES,
    *file_routes.ROUTES,
    *bucket_routes.ROUTES,
    *key_routes.ROUTES,
    *share_routes.ROUTES,
    *cluster_routes.ROUTES,
    *cluster_disks.ROUTES,
)
