"""/api/v1/: what the command line does, for programs that speak HTTP.

`routes.py` has a row for each thing that can be asked. Who may, what is a good question, the OpenAPI document and the
page for people follow from it.
"""

from p2pfs.gateway.api.dispatch import answer

__all__ = ["answer"]
