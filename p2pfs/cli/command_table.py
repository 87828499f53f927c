"""Maps each command name to the function that implements it."""

from __future__ import annotations

from collections.abc import Callable

from p2pfs.cli.commands.backup import ledger
from p2pfs.cli.commands.buckets import s3, snapshot
from p2pfs.cli.commands.convert import convert
from p2pfs.cli.commands.diff import diff
from p2pfs.cli.commands.disk import disk
from p2pfs.cli.commands.doctor import doctor
from p2pfs.cli.commands.download import cat, export_car, get
from p2pfs.cli.commands.explain import explain
from p2pfs.cli.commands.maintenance import audit, can_stop, drain, gc, raise_copies, scrub
from p2pfs.cli.commands.members_and_tokens import forget, grant, invite, token, web
from p2pfs.cli.commands.pins import df, ls, remove, restore, stat
from p2pfs.cli.commands.recovery_kit import recovery_kit
from p2pfs.cli.commands.share import share
from p2pfs.cli.commands.status import peers, status
from p2pfs.cli.commands.upload import id_, import_car, store
from p2pfs.cli.invocation import Invocation


def top(call: Invocation) -> int:
    """Run `top`, imported lazily so that other commands start without its thread and terminal code."""
    from p2pfs.cli.commands.top import top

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
