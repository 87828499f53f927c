"""Syncs that can be taken out, to show that the power cuts notice. As a program, it is a node without one of them."""

import importlib
import os
import runpy

from devtools.sim.safeguards import Safeguard

VARIABLE = "WITHOUT_SYNC"
SYNCS = {
    "block": Safeguard("a block's file", "disks.blocks.blockfile", {"os.fdatasync(self._fd)": "pass"}, "plain"),
    "pack": Safeguard("a pack", "disks.packs.pack_folder", {"os.fdatasync(fd)": "pass"}, "disks"),
    "ledger": Safeguard("the ledger", "ledger.storage.writer", {"'FULL' if": "'NORMAL' if"}, "plain"),
    "catalog": Safeguard("the catalog", "catalog.schema", {"= FULL": "= NORMAL"}, "plain"),
    "tail": Safeguard("the metadata's tail", "metadata_copy.tail", {"os.fdatasync(fd)": "pass"}, "disks"),
}

if __name__ == "__main__":
    importlib.import_module("p2pfs.patched")
    SYNCS[os.environ[VARIABLE]].remove()
    runpy.run_path(os.path.join(os.environ["PYTHONPATH"], "bin", "p2pfs-node"))
