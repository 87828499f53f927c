"""Maps each command name to the function that implements it."""

from __future__ import annotations

from collections.abc import Callable

from p2pfs.cli.access_commands import forget, grant, invite, token, web
from p2pfs.cli.backup_commands import ledger
from p2pfs.cli.convert_command import convert
from p2pfs.cli.diff_command import diff
from p2pfs.cli.disk_commands import disk
from p2pfs.cli.doctor import doctor
from p2pfs.cli.download_commands import cat, export_car, get
from p2pfs.cli.explain_command import explain
from p2pfs.cli.invocation import Invocation
from p2pfs.cli.maintenance_commands import audit, can_stop, drain, gc, raise_copies, scrub
from p2pfs.cli.pin_commands import df, ls, remove, restore, stat
from p2pfs.cli.recovery_kit_command import recovery_kit
from p2pfs.cli.s3_commands import s3, snapshot
from p2pfs.cli.share_command import share
from p2pfs.cli.status_commands import peers, status
from p2pfs.cli.upload_commands import id_, import_car, store


def top(call: Invocation) -> int:
    """Run `top`, imported lazily so that other commands start without its thread and terminal code."""
    from p2pfs.cli.top import top

    return top(call)


def completion(call: Invocation) -> int:
    """Run `completion`, imported lazily because its scripts are long."""
    from p2pfs.cli.completion.scripts import completion

    return completion(call)


def help_(call: Invocation) -> int:
    """Run `help`, imported lazily because only it needs the help texts."""
    from p2pfs.cli.help_pages import help_

    return help_(call)


COMMANDS: dict[str, Callable[[Invocation], int]] = {
    "s3": s3, "ledger": ledger, "disk": disk, "share": share,
    "store": store, "get": get, "cat": cat, "ls": ls, "stat": stat, "df": df, "explain": explain,
    "rm": remove, "restore": restore, "id": id_, "import": import_car, "export": export_car, "snapshot": snapshot,
    "diff": diff, "peers": peers, "status": status,
    "doctor": doctor, "top": top,
    "audit": audit, "scrub": scrub, "gc": gc, "raise": raise_copies, "convert": convert,
    "can-stop": can_stop, "drain": drain, "forget": forget, "grant": grant,
    "invite": invite, "token": token, "web": web, "recovery-kit": recovery_kit,
    "completion": completion, "help": help_,
}
"""All commands. A test checks that the usage text names the same ones. Those with subcommands come first, because
subcommands have the names of other commands.
"""
