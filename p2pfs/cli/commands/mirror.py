"""Implements `mirror`."""

import contextlib
import datetime
import functools
import time

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural, size, utc_date
from p2pfs.cli.output import ProgressStep
from p2pfs.mirror.verbs import MirrorEntry, MirrorResult, MirrorState
from p2pfs.protocol.verbs import Progress
from p2pfs.units import exact_duration, format_duration, parse_duration


def mirror(call: Invocation) -> int:
    """Run a `mirror` subcommand."""
    commands = {
        "add": _add, "ls": _list, "sync": _sync, "verify": _sync, "ack": _acknowledge, "restore": _restore,
        "promote": _promote, "prune": _prune, "rm": _remove,
    }
    return next(run for word, run in commands.items() if call.options[word])(call, call.options["NAME"])


def completeness(complete: float | None) -> str:
    """Describe the time up to which a copy is complete."""
    if complete is None:
        return "not complete yet"
    return f"complete up to {utc_date(complete)} ({format_duration(max(0, round(time.time() - complete)))} ago)"


def _add(call: Invocation, name: str) -> int:
    options = call.options
    if options["--retain"] and not options["--retain"][-1].isalpha():
        raise errors.UsageError("--retain needs a unit, such as 30d")
    state = call.client.add_mirror(
        name, options["SOURCE"], credentials=options["--credentials"], profile=options["--profile"],
        retain_s=call.age("--retain"), interval_s=call.duration("--interval"), rate=call.size("--rate"),
        only=options["ONLY"] or None, adopt=options["--adopt"],
    )
    what, kept = ", ".join(state.only) or "everything", exact_duration(state.retain_s)
    call.output.result(jsonable(state), f"{name} copies {what} from {state.source}, and keeps deletions for {kept}")
    call.output.remark(f"to wait for the copy: p2pfs-cli mirror sync --wait {name}")
    return 0


def _list(call: Invocation, name: str | None) -> int:
    if name:
        _warn(call, call.client.list_mirror(name, functools.partial(_show, call), removed=call.options["--removed"]))
        return 0
    if call.options["--removed"]:
        raise errors.UsageError("--removed needs the name of a mirror")
    titles = "NAME", "SOURCE", "STATE", "COMPLETE UP TO", "OBJECTS", "PINS", "SIZE", "RETAINED", "FAILED"
    call.output.table(titles, (
        (jsonable(it), (
            it.name, it.source, "alert" if it.has_alert else "stopped" if it.error else it.state, utc_date(it.complete),
            str(it.objects), str(it.pins), size(it.bytes), str(it.retained), str(it.failed),
        ))
        for it in call.client.mirrors()
    ))
    return 0


def _sync_step(progress: Progress) -> ProgressStep:
    return ProgressStep("mirror", progress.bytes, progress.size)


def _sync(call: Invocation, name: str) -> int:
    is_verify, wait = call.options["verify"], call.options["--wait"]
    verify = functools.partial(call.client.verify_mirror, secret_file=call.options["--secret-file"])
    run = verify if is_verify else functools.partial(call.client.sync_mirror, wait=wait)
    with call.output.steps(_sync_step) as progress:
        result = run(name, report=functools.partial(_show, call), progress=progress)
    if not (wait or is_verify):
        call.output.result(jsonable(result), f"{name} starts a round")
        return 0
    it = result.mirror
    facts = [f"{plural(it.objects, 'object')}, {plural(it.pins, 'pin')}, {size(it.bytes)}", completeness(it.complete)]
    facts += [f"{it.failed} not copied"] * bool(it.failed)
    if is_verify:
        facts += [f"{it.repaired} found damaged here"] * bool(it.repaired)
        missing = result.problems - it.failed
        facts.append(f"a promotion would lack {plural(missing, 'key')}" if missing > 0 else "all keys are at hand")
    call.output.result(jsonable(result), f"{name}: {'; '.join(facts)}")
    _warn(call, it)
    return int(bool(it.failed or it.error or it.has_alert))


def _acknowledge(call: Invocation, name: str) -> int:
    state = call.client.acknowledge_mirror(name)
    call.output.result(jsonable(state), f"what was deleted over {exact_duration(state.retain_s)} ago now expires")
    return 0


def _restore(call: Invocation, name: str) -> int:
    options = call.options
    result = call.client.restore_from_mirror(
        name, options["SOURCE"], options["TARGET"], as_of=_parse_time(options["--as-of"]),
        incomplete=options["--incomplete"], report=functools.partial(_show, call),
    )
    text = f"{options['TARGET']}: {result.restored} restored from {_state(result)}"
    call.output.result(jsonable(result), text + f"; {result.problems} not restored" * bool(result.problems))
    return int(bool(result.problems))


def _promote(call: Invocation, name: str) -> int:
    options = call.options
    with call.output.steps(_sync_step) as progress:
        result = call.client.promote_mirror(
            name, as_of=_parse_time(options["--as-of"]), incomplete=options["--incomplete"], force=options["--force"],
            dry_run=options["--dry-run"], secret_file=options["--secret-file"],
            report=functools.partial(_show, call), sync=not options["--skip-sync"], progress=progress,
        )
    verb = "would be" if options["--dry-run"] else "is"
    call.output.result(jsonable(result), f"{name} {verb} promoted with {_state(result)}")
    _warn(call, result.mirror)
    if not options["--dry-run"]:
        kept = exact_duration(result.mirror.retain_s)
        call.output.remark(f"whatever is deleted here, `p2pfs-cli mirror restore` has this state for {kept}")
    return int(bool(result.problems) and not options["--force"])


def _prune(call: Invocation, name: str) -> int:
    options = call.options
    result = call.client.prune_mirror(name, as_of=_parse_time(options["--as-of"]), force=options["--force"])
    call.output.result(jsonable(result), f"{name} retains nothing that arrived after {_state(result)}")
    return 0


def _remove(call: Invocation, name: str) -> int:
    state = call.client.remove_mirror(name, force=call.options["--force"], discard_copy=call.options["--discard-copy"])
    call.output.result(jsonable(state), f"removed {name}")
    return 0


def _state(result: MirrorResult) -> str:
    return "all that has arrived" if result.as_of is None else f"the state of {utc_date(result.as_of)}"


def _show(call: Invocation, it: MirrorEntry) -> None:
    version = "" if it.version_id in ("", "null") else f" (version {it.version_id})"
    text = f"{it.outcome}  {it.kind}  {it.cid or '-'}  {it.name}{version}{': ' * bool(it.reason)}{it.reason}"
    call.output.rows([(jsonable(it), text)])


def _warn(call: Invocation, state: MirrorState) -> None:
    for text in state.omitted:
        call.output.finding(f"not copied: {text}")
    if state.error:
        call.output.finding(f"{state.name} has stopped: {state.error}")
    if state.has_alert:
        call.output.finding(
            "the source has deleted much of its data, or has a rule that will; see p2pfs-cli mirror ls --removed "
            f"{state.name}, and p2pfs-cli mirror promote --dry-run {state.name}"
        )


def _parse_time(text: str | None) -> float | None:
    """Parse an ISO 8601 time, which is local unless it has a zone, or an age with its unit."""
    if text is None:
        return None
    with contextlib.suppress(ValueError, OverflowError):
        return datetime.datetime.fromisoformat(text.upper()).timestamp()
    if text[-1:].isalpha():
        with contextlib.suppress(errors.UsageError):
            return time.time() - parse_duration(text)
    raise errors.UsageError(f"--as-of: {text[:80]!r} is neither a time like 2026-03-01T14:30 nor an age like 2h")
