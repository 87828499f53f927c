"""Implements `s3 kms`, which manages the master keys of server-side encryption."""

import time

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.cli.output import ProgressStep
lazy from p2pfs.buckets.master_keys.verbs import MasterKey


def kms(call: Invocation) -> int:
    """Run an `s3 kms` subcommand."""
    actions = {
        "new": _create, "rotate": _rotate, "export": _export, "import": _import, "rm": _remove, "ls": _list,
        "rebind": _rebind,
    }
    return next(action for name, action in actions.items() if call.options[name])(call)


def _create(call: Invocation) -> int:
    new = call.client.new_master_key(call.options["NAME"])
    call.output.result(jsonable(new), f"{_label(new)} is created, and saved on {plural(len(new.members), 'member')}")
    _advise_on_kit(call, new)
    return 0


def _rotate(call: Invocation) -> int:
    """Make a new version. Exits with 1 if an earlier one is missing, so that its objects cannot be rewrapped."""
    with call.output.steps(lambda _: ProgressStep("rewrap", 0, None, "")) as progress:
        new = call.client.rotate_master_key(call.options["NAME"], wait=call.options["--wait"], progress=progress)
    others = "existing ones are rewrapped" + ("" if call.options["--wait"] else " in the background")
    call.output.result(jsonable(new), f"new objects use {_label(new)}; {others}")
    _advise_on_kit(call, new)
    versions = call.client.list_master_keys().versions
    missing = [_label(it) for it in versions if it.name == new.name and it.state != "removed" and not it.members]
    if missing:
        call.output.finding(f"no reachable member has {', '.join(missing)}; its objects are not rewrapped")
    return int(bool(missing))


def _advise_on_kit(call: Invocation, new: MasterKey) -> None:
    if not new.is_exported:
        call.output.remark("no recovery kit of this node recovers it, so make one now: p2pfs-cli recovery-kit FILE")


def _list(call: Invocation) -> int:
    keys = call.client.list_master_keys()
    call.output.table(("NAME", "VERSION", "STATE", "MADE", "MEMBERS", "EXPORTED", "FINGERPRINT"), (
        (jsonable(it), (
            it.name, str(it.version), it.state, time.strftime("%F", time.gmtime(it.created)), str(len(it.members)),
            "yes" if it.is_exported else "no", it.fingerprint,
        ))
        for it in keys.versions
    ))
    for it in keys.warnings:
        call.output.finding(f"warning: {it.node}{': ' if it.node else ''}{it.what}; {it.do}")
    return 0


def _export(call: Invocation) -> int:
    """Write the keys to a file. Exits with 1 if one is missing."""
    encrypt = call.options["--passphrase"] or call.options["--passphrase-file"] is not None
    result = call.client.export_master_keys(_file(call), encrypt=encrypt, force=call.options["--force"])
    form = "under your passphrase" if encrypt else "not encrypted"
    call.output.result(jsonable(result), f"{result.path}: {plural(result.versions, 'version')} of master keys, {form}")
    call.output.remark("keep it apart from the disks and their backups, and export again after each new version")
    if result.set_aside:
        call.output.finding(f"the earlier file cannot be read as an export, and is kept as {result.set_aside}")
    if result.missing:
        call.output.finding(f"the file lacks {', '.join(result.missing)}, which no reachable member has")
    return int(bool(result.missing))


def _import(call: Invocation) -> int:
    """Add the keys of a file. Exits with 1 if it is damaged."""
    result = call.client.import_master_keys(_file(call))
    lines = [f"added  {_label(it)} ({it.state})" for it in result.added]
    call.output.result(jsonable(result), "\n".join([*lines, f"{len(lines)} added, {result.unchanged} known already"]))
    if result.is_damaged:
        call.output.finding("the file is damaged, and may have had more keys; import another copy too")
    return int(result.is_damaged)


def _remove(call: Invocation) -> int:
    number = call.options["KEY_VERSION"]
    if number is not None and not (number.isdecimal() and len(number) < 10):
        raise errors.UsageError(f"{number[:40]!r} is not the number of a version; see p2pfs-cli s3 kms ls")
    removed = call.client.remove_master_key(call.options["NAME"], version=None if number is None else int(number))
    for it in removed:
        when = time.strftime("%FT%RZ", time.gmtime(it.erased_after))
        call.output.result(jsonable(it), f"{_label(it)} is removed, and will be erased after {when}")
    advice = "keep your export of it" if all(it.is_exported for it in removed) else "export it before it is erased"
    call.output.finding(f"warning: earlier backups of buckets may need it; {advice}")
    return 0


def _rebind(call: Invocation) -> int:
    """Recover objects without a MAC. Exits with 1 if one is refused."""
    result = call.client.rebind_objects(call.options["SCOPE"])
    call.output.result(jsonable(result), f"{plural(result.bound, 'version')} recovered, {result.refused} refused")
    for reason in result.reasons:
        call.output.finding(reason)
    return int(bool(result.refused))


def _file(call: Invocation) -> str:
    """Return FILE. Otherwise `export - | gpg` would leave the keys in a file named `-`, and none in the backup."""
    if (path := str(call.options["FILE"])) == "-":
        raise errors.UsageError("master keys do not go through a pipe: name a file; `export --passphrase` encrypts it")
    return path


def _label(key: MasterKey) -> str:
    return f"{key.name} version {key.version}"
