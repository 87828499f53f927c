"""The copies of a machine's metadata, and the ways back from them."""

import contextlib
import re
import runpy
import shlex
import sys

import gevent
import pytest

from devtools.sim.cluster import until
from devtools.sim.server import ROOT
from p2pfs import errors
from p2pfs.metadata_copy.disk_copy import JOURNALS, read_manifests


def holders(machine):
    """Return the drives whose copy has all of the journals."""
    sizes = {name: path.stat().st_size for name in JOURNALS if (path := machine.system.path / name).exists()}
    return [drive for drive in machine.bays.values() if any(
        sizes == {name: it.files[name].size for name in JOURNALS if name in it.files}
        for it in read_manifests(str(drive.path)).values()
    )]


def await_copies(machine):
    gevent.sleep(2)  # the ledger's journal is written a second after the ledger
    until(lambda: len(holders(machine)) == min(3, len(machine.bays)), "the metadata is copied")
    return holders(machine)


def refusal(machine, kind=errors.Refused):
    with pytest.raises(kind) as refused:
        machine.start()
    return str(refused.value)


def restore_as_told(machine):
    machine.node_command(*shlex.split(re.findall(r"`p2pfs-node ([^`]+)`", refusal(machine))[0]))
    machine.start()


def recover(output, *words):
    """Run the script that reads disks without p2pfs."""
    sys.argv[1:] = map(str, words)
    with output.open("w") as file, contextlib.redirect_stdout(file), pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_path(str(ROOT / "docs" / "recover.py"), run_name="__main__")
