"""Implements the commands for stored names: `stat`, `df`, `mv`, `rm`, `restore` and `explain`."""

import shlex
from collections.abc import Iterable, Iterator
lazy import glob

from p2pfs import errors
from p2pfs.cli.commands.disk import disk_space
from p2pfs.cli.commands.ls import date
from p2pfs.cli.invocation import Invocation, exact_bytes, jsonable, number, plural, size
from p2pfs.cli.output import one_line
from p2pfs.formats.crypt import is_link, without_key
from p2pfs.formats.version_refs import PIN_SCHEME
lazy from p2pfs.admin.status_verbs import BlockCopy, Explanation, Placement, StripePlacement
lazy from p2pfs.client.api.list_and_remove import is_pattern
lazy from p2pfs.client.parity_text import coding_text, parity_text, stripes_text
lazy from p2pfs.health.stripe_health import cost_text, survival_text
lazy from p2pfs.health.verbs import Room
lazy from p2pfs.pins.verbs import Removed, Stat

MAX_LOCATED_BLOCKS = 20_000
NEEDED_KEYS: dict[str | None, str] = {
    "link": "its link opens it", "key-file": "its key file opens it", "passphrase": "its passphrase opens it",
    "client": "the block that says how cannot be read",
}


def stat(call: Invocation) -> int:
    """Print the details of each REF, one field per line."""
    def stat_ref(ref: str) -> None:
        info = call.client.stat(ref)
        found = _locate(call, ref, info)
        lines = [
            ("cid", str(info.cid)), ("type", info.type),
            ("size", exact_bytes(info.size if info.total_size is None else info.total_size)),
            ("stored", date(info.created)), ("expires", date(info.expires)),
            ("version", info.version or "-"), ("author", one_line(info.author or "-")),
            ("tags", ", ".join(info.tags) or "-"),
            ("changed", date(None if info.mtime is None else info.mtime[0])),
            ("mode", "-" if info.mode is None else f"{info.mode & 0o7777:04o}"),
            ("blocks", f"{info.blocks}, {exact_bytes(info.bytes)}"), ("entries", number(info.entries)),
            ("target", one_line(info.target or "-")), ("sha256", info.sha256 or "-"),
            _encryption_line(info),
            ("pins", ", ".join(name or "(no name)" for name in info.pins) or "none"), *_parity_lines(info, found),
        ]
        text = "\n".join(f"{title:<9}{text}" for title, text in lines if text != "-")
        measured = {} if found is None else {name: jsonable(found)[name] for name in ("survives", "stored_bytes")}
        call.output.result(jsonable(info) | measured, text + "\n" * (len(call.refs) > 1))

    return call.for_each(call.refs, stat_ref, without_key)


def _encryption_line(info: Stat) -> tuple[str, str]:
    if info.encryption in NEEDED_KEYS:
        return "key", f"encrypted; {NEEDED_KEYS[info.encryption]}"
    return "sse", "-" if info.encryption is None else f"{info.encryption}; the CID gives the ciphertext"


def _locate(call: Invocation, ref: str, info: Stat) -> Explanation | None:
    """Find out where the blocks of content with parity are, unless that would take long."""
    if info.coding is None or info.blocks > MAX_LOCATED_BLOCKS:
        return None
    explained = call.client.explain(info.cid if is_link(ref) else ref)
    try:
        return explained.end
    except errors.Forbidden:  # a limited caller may not see what shares its stripes
        return None


def _parity_lines(info: Stat, found: Explanation | None) -> Iterator[tuple[str, str]]:
    if info.coding is None:
        return
    yield "policy", coding_text(info.coding)
    if found is None or found.survives is None or found.stored_bytes is None:
        yield "safety", "p2pfs-cli explain shows where its blocks are"
    else:
        yield "space", cost_text(found.bytes, found.stored_bytes)
        yield "safety", survival_text(found.survives)


def df(call: Invocation) -> int:
    """Print the disk usage of each node, then a summary for the cluster."""
    space = call.client.room()
    if call.output.is_json:
        call.output.result(jsonable(space), "")
        return 0
    call.output.table(("NODE", "STATE", "USED", "FREE", "OF REMOVED FILES", "FREE INODES"), (
        ({}, (it.name, it.state, size(it.used), size(it.free), size(it.held), number(it.free_inodes)))
        for it in space.members
    ))
    if space.disks:
        print()
        call.output.table(("NODE", "DISK", "STATE", "USED", "FREE", "FREE INODES"), (
            ({}, (it.node, it.path, it.state, *disk_space(it), number(it.free_inodes))) for it in space.disks
        ))
    call.output.result({}, "\n".join(_room_summary(space)))
    return 0


def _room_summary(space: Room) -> Iterator[str]:
    policy = plural(space.copies, "replica")
    if space.parity is not None and space.parity.survives is not None:
        policy = f"parity {space.parity.code} (small files get {policy})"
    yield f"{size(space.used)} used, {size(space.free)} free: enough for {size(space.fits)} more with {policy}"
    if (it := space.part_time) is not None:
        yield f"part-time members count as one zone, so {size(it.usable)} of their {size(it.free)} free can be used"
    if space.parity is not None:
        yield f"parity {parity_text(space.parity)}" + ("" if space.parity.survives else "; p2pfs-cli status says why")
    if stripes := stripes_text(space.stripes):
        yield f"stored so far: {stripes}"
    if space.fill_level is not None and space.repair_level is not None:
        repair = "there is no spare disk, so a lost one is repaired only once it is replaced"
        if space.repair_level:
            repair = f"up to {100 * space.repair_level:.0f} %, the other disks can take the blocks of a lost one"
        yield f"{100 * space.fill_level:.0f} % full; {repair}"
    if space.inode_level and space.inode_level > max(0.5, space.fill_level or 0):
        yield f"a disk has used {100 * space.inode_level:.0f} % of its inodes, and may run out of them before space"
    if space.reclaimable:
        yield f"compaction can free {size(space.reclaimable)} more, and does so before a disk is full"
    if space.temporary:
        yield f"temporary copies hold {size(space.temporary)} until no running store can rely on them"
    if space.conversions and space.conversions.pending:
        yield f"{size(space.conversions.pending_bytes)} of content has replicas or old stripes until it is converted"
    if space.shortage:
        yield space.shortage
    if space.until is not None:
        yield f"removed files hold {size(space.held)} until {date(space.until)}"
    if space.is_counting:
        yield "recently removed files are not counted yet; p2pfs-cli gc --dry-run counts them on one node"


def move(call: Invocation) -> int:
    """Rename a name or a folder of names, and say how much has moved."""
    old, new, dry_run = call.options["OLD"], call.options["NEW"], bool(call.options["--dry-run"])
    moved = call.client.rename(old, new, replace=bool(call.options["--force"]), dry_run=dry_run)
    subject = f"{plural(moved.names, 'name')} with {plural(moved.versions, 'version')}"
    call.output.result(jsonable(moved), f"{subject} would be moved" if dry_run else f"{subject} moved")
    return 0


def remove(call: Invocation) -> int:
    """Remove pins, and print which were removed and until when they can be restored."""
    dry_run, keep_last = call.options["--dry-run"], call.count("--keep-last") or 0
    older_than_s = call.age("--older-than") or 0.0
    is_all_versions, is_recursive = not (keep_last or older_than_s), call.options["--recursive"]

    def remove_ref(ref: str) -> None:
        removed = call.client.remove(
            ref, keep_last=keep_last, older_than_s=older_than_s, dry_run=dry_run, patterns=True, recursive=is_recursive
        )
        call.output.rows(
            ({name: value for name, value in jsonable(row).items() if value is not None}, f"{row.cid}  {row.name}")
            for row in removed
        )
        pattern = ref if is_pattern(ref) else None
        if is_recursive:
            pattern = glob.escape(ref.removeprefix(PIN_SCHEME).removesuffix("/")) + "/*"
        call.output.remark(_removal_summary(removed, dry_run, pattern if is_all_versions else None))

    return call.for_each(call.refs, remove_ref, without_key)


def _removal_summary(removed: list[Removed], dry_run: bool, pattern: str | None) -> str:
    """Summarize a removal. `pattern` restores all the names at once, or is None if no pattern does."""
    if not removed:
        return "nothing to remove"
    names = {row.name for row in removed}
    ref = (removed[0].name or str(removed[0].cid)) if len(names) == 1 else pattern or "NAME"
    subject = plural(len(removed), "version") + (f" of {plural(len(names), 'name')}" if len(names) > 1 else "")
    until = removed[0].until
    if dry_run or until is None:
        return f"{subject} would be removed" if dry_run else f"{subject} removed"
    pronoun = "it" if len(removed) == 1 else "them"
    command = f"p2pfs-cli restore {shlex.quote(ref)}"
    return f"{subject} removed; until {date(until)} this brings {pronoun} back: {command}"


def restore(call: Invocation) -> int:
    """Restore removed pins and print them. A dry run only prints them."""
    dry_run = call.options["--dry-run"]

    def restore_ref(ref: str) -> None:
        restored = call.client.restore(ref, dry_run=dry_run, patterns=True)
        call.output.rows((jsonable(row), f"{row.cid}  {row.name}") for row in restored)
        if not any(row.was_removed for row in restored):
            call.output.finding(f"{without_key(ref)}: nothing to restore: it is stored, and has no removed version")
        elif dry_run:
            call.output.remark(f"{plural(len(restored), 'version')} would be restored")

    return call.for_each(call.refs, restore_ref, without_key)


# --- explain: where the blocks and stripes of a REF are -------------------------------------------------

def explain(call: Invocation) -> int:
    """Print a line for each block, then the totals. Exits with 1 if a block or stripe has too little redundancy."""
    explained = call.client.explain(call.ref)
    if call.output.is_json:
        call.output.rows((jsonable(block), "") for block in explained)
    else:
        call.output.rows(({}, line) for line in _block_lines(explained))
    end = explained.end
    call.output.result(jsonable(end), "\n".join(_placement_summary(end)))
    return 1 if end.below_wanted or end.lost or _weak_stripes(end) else 0


def _block_lines(blocks: Iterable[Placement]) -> Iterator[str]:
    """Yield the lines of the blocks. A whole stripe is shown in place of its first leaf."""
    shown = 0
    for block in blocks:
        if block.stripe is None:
            places = ", ".join(block.holders) if block.copies is None else _places(block.copies)
            missing = f"; {block.missing} missing, owners {', '.join(block.owners)}" if block.missing else ""
            yield f"{block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on {places or 'nobody'}{missing}"
        elif block.stripe.number > shown:
            shown = block.stripe.number
            yield from _stripe_lines(block.stripe)


def _stripe_lines(stripe: StripePlacement) -> Iterator[str]:
    state = survival_text(stripe.survives) if stripe.survives.disks >= 0 else "too few blocks to rebuild the others"
    yield f"stripe {stripe.number}, parity {stripe.code}: {state}"
    for block in stripe.blocks:
        is_placed = block.owner is None or block.owner in [it.node for it in block.copies]
        yield (
            f"  {block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on {_places(block.copies) or 'nobody'}"
            + ("" if is_placed else f"; owner {block.owner}")
        )


def _places(copies: list[BlockCopy]) -> str:
    return ", ".join(f"{it.node}:{it.disk}" if it.disk else it.node for it in copies)


def _weak_stripes(end: Explanation) -> int:
    stripes = end.stripes
    return 0 if stripes is None else stripes.degraded + stripes.at_risk + stripes.unreachable + stripes.lost


def _placement_summary(end: Explanation) -> Iterator[str]:
    totals = f"{plural(end.blocks, 'block')}, {exact_bytes(end.bytes)}"
    silent = f"; did not answer: {', '.join(end.unreachable)}" if end.unreachable else ""
    asked = f"{plural(end.asked, 'member')} asked{silent}"
    if end.coding is None and end.stripes is None:
        yield (
            f"{totals}: {end.wanted} replicas wanted, each block has at least {end.fewest}; "
            f"{end.below_wanted} blocks under-replicated, {end.lost} lost; {asked}"
        )
        yield end.advice
        return
    policy = "" if end.coding is None else f"{coding_text(end.coding)}; "
    stripes = f"{plural(end.stripes.stripes, 'stripe')}, {_weak_stripes(end)} weakened; " if end.stripes else ""
    yield f"{totals}: {policy}{stripes}{plural(end.lost, 'block')} lost; {asked}"
    state = "" if end.survives is None else survival_text(end.survives)
    if end.stored_bytes is not None:
        yield f"it takes {cost_text(end.bytes, end.stored_bytes)}; {state}"
    if end.advice != state:
        yield end.advice
