"""A source or a mirror of one simulated machine."""

import json

from devtools.harness import mirror as harness
from devtools.harness.s3 import S3Client, make_key
from devtools.sim.cluster import Cluster
from devtools.sim.loop import LOOP
from devtools.sim.machines import S3_PORT
from p2pfs import Client
from p2pfs.ledger.rows import RowKey, value_of
from tests.sim.nodes.buckets import change, rows


class Site(harness.Site):
    """The same, with one simulated machine."""

    def __init__(self, folder, name):
        self.node = Cluster(folder, f"{name}-").add_machine()
        self.client, self._s3 = Client(self.node.control), S3Client([S3_PORT], access=name)
        self.address = self.node.address
        make_key(self.node.control, name)

    def s3(self, *request):
        LOOP.process.host = self.node.host
        return self._s3(*request)

    def grant(self):
        self.node.cli("grant", "--role=mirror", f"--output={self.node.folder}/grant", "offsite")
        return self.node.folder / "grant"

    def forge(self, **keys):
        """Write rows for these keys: that of `c` with other fields, or none."""
        (value,) = (value_of(it) for it in rows(self.node, "object", "docs") if it.row_key.key == "c")
        change(self.node, *((RowKey("object", "docs", key), it and json.dumps(value | it)) for key, it in keys.items()))

    @property
    def state(self):
        return self.client.mirrors()[0]
