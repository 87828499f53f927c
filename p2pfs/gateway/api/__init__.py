"""The JSON API under /api/v1/, which offers the command line's operations over HTTP.

`dispatch.ROUTES` lists every endpoint. Authorization, parameter validation, the OpenAPI document and the HTML
reference are all derived from that table.
"""

from p2pfs.gateway.api.dispatch import handle

__all__ = ["handle"]
