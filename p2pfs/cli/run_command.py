"""Parses the command line, runs the command, and returns its exit code. Imports are lazy to keep startup fast.

Maps each command name to the function that implements it.
"""

import contextlib
import functools
import importlib
import io
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Callable
from typing import Any, cast

from docopt import DocoptExit, docopt

from p2pfs import errors, version
from p2pfs.cli.invocation import Invocation
from p2pfs.cli.output import Output, open_stderr, require_stdout, silence_stdout
from p2pfs.cli.usage import grammar
lazy from p2pfs.cli import help_pages, usage_errors
lazy from p2pfs.client.part_files import local_error

PATH_OPTIONS = (
    "PATH", "FILE", "BACKUP", "DIR", "--exclude-from", "--output", "--key-file", "--passphrase-file", "--tls-dir",
    "--node",
)
SIGPIPE_EXIT = 128 + signal.SIGPIPE

COMMANDS = {
    "s3": "commands.buckets:s3",
    "ledger": "commands.backup:ledger",
    "mirror": "commands.mirror:mirror",
    "disk": "commands.disk:disk",
    "https": "commands.members_and_access:https",
    "share": "commands.share:share",
    "grant": "commands.grant:grant",
    "store": "commands.upload:store",
    "get": "commands.download:get",
    "cat": "commands.download:cat",
    "mount": "commands.download:mount",
    "ls": "commands.ls:ls",
    "find": "commands.find:find",
    "stat": "commands.pins:stat",
    "df": "commands.pins:df",
    "du": "commands.du:du",
    "cp": "commands.buckets:copy",
    "explain": "commands.pins:explain",
    "mv": "commands.pins:move",
    "rm": "commands.pins:remove",
    "restore": "commands.pins:restore",
    "id": "commands.upload:id_",
    "import": "commands.upload:import_car",
    "export": "commands.download:export_car",
    "snapshot": "commands.buckets:snapshot",
    "apply": "commands.buckets:apply",
    "diff": "commands.download:diff",
    "peers": "commands.status:peers",
    "status": "commands.status:status",
    "doctor": "commands.doctor:doctor",
    "test-alert": "commands.status:send_test_alert",
    "top": "commands.top:top",
    "audit": "commands.maintenance:audit",
    "scrub": "commands.maintenance:scrub",
    "gc": "commands.maintenance:gc",
    "raise": "commands.maintenance:raise_copies",
    "convert": "commands.maintenance:convert",
    "can-stop": "commands.maintenance:can_stop",
    "drain": "commands.maintenance:drain",
    "forget": "commands.members_and_access:forget",
    "invite": "commands.members_and_access:invite",
    "token": "commands.members_and_access:token",
    "web": "commands.members_and_access:web",
    "recovery-kit": "commands.backup:recovery_kit",
    "completion": "commands.completion:completion",
    "manual": "help_pages:manual",
    "help": "help_pages:help_",
}
"""All commands. A test checks that the usage text names the same ones. Those with subcommands come first, because
subcommands have the names of other commands.
"""


def main(words: list[str]) -> int:
    """Run one command and return its exit code, as listed by `p2pfs-cli help options`."""
    signal.signal(signal.SIGTERM, _interrupt)
    open_stderr()
    output = Output(is_json="--json" in words, is_quiet=False)
    try:
        require_stdout()
        options = parse(words)
        output = Output(options["--json"], options["--quiet"])
        return run(options, output)
    except errors.P2pfsError as error:
        output.error(error)
        return error.exit_code
    except KeyboardInterrupt as signalled:
        interrupted = errors.Interrupted("interrupted")
        output.error(interrupted, signalled)
        return interrupted.exit_code
    except BrokenPipeError:
        # The reader of our output has closed the pipe, as `| head` does.
        silence_stdout()
        return SIGPIPE_EXIT
    except OSError as error:
        # File errors carry a file name, so one without a name comes from standard output.
        failure = local_error(error, None if error.filename else "standard output")
        output.error(failure)
        silence_stdout()
        return failure.exit_code


def parse(words: list[str]) -> dict[str, Any]:
    """Return the options and arguments by their names in the usage text; those of other commands are None.

    Raises UsageError, and exits for --help and --version.
    """
    captured, our_version = io.StringIO(), f"p2pfs-cli {version.VERSION}"
    try:
        with contextlib.redirect_stdout(captured):
            parsed = docopt(grammar(words), words, version=our_version)
        options = defaultdict(lambda: None, parsed)
        return options | {name: _expand_home(options[name]) for name in PATH_OPTIONS}
    except DocoptExit:
        raise errors.UsageError(usage_errors.explain(words, list(COMMANDS))) from None
    except SystemExit:
        if unknown := usage_errors.unknown_short_option(words):
            raise errors.UsageError(unknown) from None
        text = captured.getvalue()
        if text.strip() != our_version:
            text = help_pages.help_for(words)
        print(text, end="", flush=True)  # flush now, so that a write error is reported
        raise


def _expand_home(path: Any) -> Any:
    """Expand a ~ that the shell left alone, as in `--output=~/x` or in quotes, unless a directory `~` exists."""
    if isinstance(path, list):
        return [_expand_home(item) for item in path]
    return os.path.expanduser(path) if path and path.startswith("~/") and not os.path.lexists("~") else path


def run(options: dict[str, Any], output: Output) -> int:
    """Run the selected command within its deadline, and return its exit code."""
    verb = next(name for name in COMMANDS if options[name])
    call = Invocation(options, output)
    output.stall_causes = functools.partial(_stall_causes, call)
    try:
        with call.deadline(), call.alarm():
            code = load(verb)(call)
            sys.stdout.flush()
            return code
    finally:
        call.close()


def _stall_causes(call: Invocation) -> list[str]:
    """Return what may hold up the node's work: its problems, or without any the work in hand."""
    try:
        status = call.client.status()
    except errors.P2pfsError as error:  # the command itself may yet succeed
        return [f"waiting for the node, which does not tell its status: {error}"]
    busy = [f"waiting for the node's {it.name}: {it.progress}" for it in status.workers or () if it.progress]
    return [f"waiting, while {it}" for it in status.reasons] or busy or ["waiting for the node, which has no problem"]


def _interrupt(signum: int, frame: object) -> None:
    raise KeyboardInterrupt


def load(command: str) -> Callable[[Invocation], int]:
    """Import a command's function. Importing all of them would take longer than most commands run."""
    module, function = COMMANDS[command].split(":")
    return cast("Callable[[Invocation], int]", getattr(importlib.import_module(f"p2pfs.cli.{module}"), function))
