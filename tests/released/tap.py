"""Runs `p2pfs-node` from the tree in $TAP_TREE, and appends each Raft request and response to $TAP_LOG as JSON."""

import json
import os
import sys

sys.path.insert(0, os.environ["TAP_TREE"])

import p2pfs.patched  # noqa: F401  before all other imports of the package

# isort: split
from raft_messages import CODECS, VERBS, to_json

from p2pfs import daemon
from p2pfs.net.client_connection import Connection

request = Connection.request


def tapped(self, name, *args, body=None, **options):
    response = request(self, name, *args, body=body, **options)
    for kind, data in ((f"{name} request", body), (f"{name} answer", response)):
        if name in VERBS and data:
            line = {"kind": kind, "bytes": data.decode("latin-1"), "meaning": to_json(CODECS[kind].parse(data))}
            with open(os.environ["TAP_LOG"], "a") as log:
                log.write(json.dumps(line) + "\n")
    return response


Connection.request = tapped
sys.exit(daemon.main(sys.argv[1:]))
