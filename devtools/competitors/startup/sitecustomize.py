"""Python imports this first in each measured node and gateway, also in those of older versions (`conditions.py`)."""

import os
import sys

if os.environ.get("BENCH_WITHOUT_SHA"):
    sys.modules["p2pfs.formats.ipld._sha256"] = None  # type: ignore[assignment]  # its import then fails
if folder := os.environ.get("BENCH_PROFILE"):
    from cpu_accounts import Accounts

    Accounts(folder).install()
