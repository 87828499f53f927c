"""Maps each command name to the function that implements it."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import cast

from p2pfs.cli.invocation import Invocation

COMMANDS = {
    "s3": "commands.buckets:s3",
    "ledger": "commands.backup:ledger",
    "mirror": "commands.mirror:mirror",
    "disk": "commands.disk:disk",
    "https": "commands.https:https",
    "share": "commands.share:share",
    "store": "commands.upload:store",
    "get": "commands.download:get",
    "cat": "commands.download:cat",
    "mount": "commands.download:mount",
    "ls": "commands.pins:ls",
    "stat": "commands.pins:stat",
    "df": "commands.pins:df",
    "explain": "commands.explain:explain",
    "rm": "commands.pins:remove",
    "restore": "commands.pins:restore",
    "id": "commands.upload:id_",
    "import": "commands.upload:import_car",
    "export": "commands.download:export_car",
    "snapshot": "commands.buckets:snapshot",
    "apply": "commands.buckets:apply",
    "diff": "commands.diff:diff",
    "peers": "commands.status:peers",
    "status": "commands.status:status",
    "doctor": "commands.doctor:doctor",
    "test-alert": "commands.status:send_test_alert",
    "top": "commands.top:top",
    "audit": "commands.maintenance:audit",
    "scrub": "commands.maintenance:scrub",
    "gc": "commands.maintenance:gc",
    "raise": "commands.maintenance:raise_copies",
    "convert": "commands.convert:convert",
    "can-stop": "commands.maintenance:can_stop",
    "drain": "commands.maintenance:drain",
    "forget": "commands.members_and_tokens:forget",
    "grant": "commands.members_and_tokens:grant",
    "invite": "commands.members_and_tokens:invite",
    "token": "commands.members_and_tokens:token",
    "web": "commands.members_and_tokens:web",
    "recovery-kit": "commands.recovery_kit:recovery_kit",
    "completion": "completion.scripts:completion",
    "manual": "manual:manual",
    "help": "help_pages:help_",
}
"""All commands. A test checks that the usage text names the same ones. Those with subcommands come first, because
subcommands have the names of other commands.
"""


def load(command: str) -> Callable[[Invocation], int]:
    """Import a command's function. Importing all of them would take longer than most commands run."""
    module, function = COMMANDS[command].split(":")
    return cast("Callable[[Invocation], int]", getattr(importlib.import_module(f"p2pfs.cli.{module}"), function))
