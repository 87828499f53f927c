"""The `Client` as Python programs import it, with results that a notebook shows as tables.

That loads every subject's types, which takes a fifth of a short command. So the command line imports `client.py`.
"""

from p2pfs.access import grant_verbs
from p2pfs.access import verbs as access
from p2pfs.admin import status_verbs
from p2pfs.admin import verbs as admin
from p2pfs.buckets import verbs as buckets
from p2pfs.client import answers, notebook
from p2pfs.client.client import Client
from p2pfs.client.upload import receipts
from p2pfs.conversion import verbs as conversion
from p2pfs.health import verbs as health
from p2pfs.pins import verbs as pins
from p2pfs.pins.search import verbs as search
from p2pfs.protocol import verbs as protocol
from p2pfs.repair import verbs as repair
from p2pfs.transfers import verbs as transfers

__all__ = ["RESULTS", "Client"]

RESULTS = (
    answers, receipts, protocol, repair, transfers, buckets, access, grant_verbs, pins, search, health, conversion,
    admin, status_verbs,
)
"""The modules that define what the methods return."""
for _module in RESULTS:
    notebook.add_notebook_repr(vars(_module))
