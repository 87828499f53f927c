"""Implements `recovery-kit`."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable


def recovery_kit(call: Invocation) -> int:
    """Write the kit. Exits with 1 if it lacks a master key."""
    if call.options["FILE"] == "-":
        raise errors.UsageError("a recovery kit does not go through a pipe: name a file; --passphrase encrypts it")
    encrypt = call.options["--passphrase"] or call.options["--passphrase-file"] is not None
    kit = call.client.write_recovery_kit(call.options["FILE"], encrypt=encrypt)
    form = "under your passphrase" if encrypt else "not encrypted"
    call.output.result(jsonable(kit), f"{kit.path}: {', '.join(['the configuration', *kit.contents])}; {form}")
    call.output.remark("keep it on another machine; `p2pfs-node restore DISK...` asks for it")
    if kit.missing:
        call.output.finding(f"the kit lacks the master key {', '.join(kit.missing)}, which no reachable member has")
    return int(bool(kit.missing))
