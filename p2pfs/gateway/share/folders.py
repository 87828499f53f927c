"""Lists and archives shared folders."""

from __future__ import annotations

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.share.opened import Opened
from p2pfs.gateway.share.pages import Item


def page(node: NodeClient, folder: Opened, after: str | None) -> tuple[list[Item], str | None]:
    """Return one page of a folder, and the cursor of the next."""
    raise errors.Unsupported("shared folders have no listing yet")


def archive(request: Request, node: NodeClient, folder: Opened, name: str) -> Response:
    """Respond with the folder as a tar archive."""
    raise errors.Unsupported("shared folders have no archive yet")
