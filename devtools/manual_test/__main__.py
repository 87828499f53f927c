"""Type every command of the pages for users, as it stands there, on four machines. As root.

Usage: manual_test PACKAGE

Exit code 1: a command failed, or a page has one that no step types.
"""

import contextlib
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from docopt import docopt

from devtools.manual_test import one_machine, operating, using
from devtools.manual_test.machines import Machine, ManualNetwork, make_image
from devtools.manual_test.pages import Pages

MACHINES = 4
STEPS: tuple[Callable[..., None], ...] = (
    one_machine.walk, one_machine.data_disk, one_machine.system_disk, one_machine.https, one_machine.take_over,
    operating.install, using.content, using.encryption, using.http, using.clients, using.buckets, using.one_address,
    operating.inspect, operating.ledger, operating.master_keys, operating.read_a_disk, operating.change,
    operating.alert, operating.disks, operating.parity, operating.replace, operating.restore_data_dir,
    operating.restore_machine, operating.restore,
)


def main() -> None:
    """Run all steps in order."""
    package, pages = Path(docopt(__doc__)["PACKAGE"]).resolve(), Pages()
    make_image()
    with tempfile.TemporaryDirectory() as folder, ManualNetwork(MACHINES) as street, contextlib.ExitStack() as stack:
        machines = [stack.enter_context(Machine(Path(folder), street, number, package)) for number in range(MACHINES)]
        for step in STEPS:
            print(f"\n# {step.__doc__}")
            step(pages, *machines)
    if pages.unused():
        sys.exit("\n".join(["no step types these:", *pages.unused()]))
    print("\nEvery command worked.")


if __name__ == "__main__":
    main()
