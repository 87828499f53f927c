"""Asks about the history of names, as a user does."""

import time

import gevent

from p2pfs import errors
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.client.client import Client
from p2pfs.shares.verbs import SHARED, Visit
from tests.sim.nodes.clusters import read


def beside_old_member():
    """Make all nodes write the records that a member of 0.10.0 understands."""
    ReplicatedCatalog.members_without_history = property(lambda self: ["old"])


def now():
    """Return the present second as a REF has it, and let it pass."""
    date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    gevent.sleep(2)
    return date


def live(machine, name="file"):
    """Return the rows of a name's versions, newest first."""
    return [row for row in machine.ask("history", name) if row.until is None]


def contents(machine, name="file"):
    return [read(machine, row.cid) for row in live(machine, name)]


def append(machine, name, data, **options):
    with machine.client() as client, client.open(name, "ab", **options) as file:
        file.write(data)
    return file.stored


def read_offline(machine, ref):
    with machine.client(), Client(machine.control, offline=True) as client:
        return b"".join(client.read(ref))


def opened(machine, link, path=""):
    """Return what a share link gives, or None for 404."""
    with machine.client() as client:
        try:
            return read(machine, client._call(SHARED, Visit(link.path.split("/")[2], path)).cid)
        except errors.NotFound:
            return None


def write_tree(folder, files):
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    return folder
