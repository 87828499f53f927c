"""Reports on master keys: faults for `status`, warnings for `s3 kms ls` and `doctor`, and whether a node may go."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from p2pfs import errors
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.master_keys import RESTORE_ADVICE, MasterKeys, Use
from p2pfs.buckets.master_keys.registry import Registry, Version
from p2pfs.buckets.master_keys.verbs import KeyringRequest, KeyringState, KeyWarning
from p2pfs.formats.problems import KIT_ADVICE, Advice, Problem, printable_text

MAX_NAMED = 3
VOLATILE_FS = ("tmpfs", "ramfs", "overlay")


def master_key_problems(keys: MasterKeys) -> list[Problem]:
    """Return this node's faults, without querying other nodes; none if the ledger is not readable now."""
    node = keys.cluster.membership.me.name
    registry, uses = Registry(), dict[str, Use]()
    if keys.cluster.has_disk_fault:
        return []
    with contextlib.suppress(errors.Unready):
        registry, uses = keys.registry(), keys.uses()
    in_use = registry.in_use()
    lacking = [it for it in in_use if it.fingerprint not in keys.keyring.keys]
    problems = [*_unregistered_keys(keys, registry, uses), *_unsaved_keys(keys, in_use, uses)]
    inspect = (Advice("inspect", node),)
    if missing := [it for it in lacking if it.fingerprint in keys.unavailable]:
        is_complete = len(keys.cluster.live_peers()) + 1 == keys.cluster.size
        problems.append(Problem("lost" if is_complete else "at-risk", (
            f"no reachable member has the master key {_labels(missing)}, so the objects that use it cannot be read; "
            f"put a key file back at {keys.keyring.path}, {RESTORE_ADVICE}. "
            "To give it up: `s3 kms rotate`, delete the objects, `s3 kms rm`"
        ), (*(Advice("bring-back-node", it.name) for it in keys.cluster.dead_members()[:5]), *inspect)))
    elif lacking:
        problems.append(Problem("degraded", f"{node} is fetching the master key {_labels(lacking)}", (Advice("wait"),)))
    if keys.keyring.error and (keys.keyring.keys or in_use):
        action = "save" if keys.keyring.keys else "load"
        problems.append(Problem("degraded", f"{node} cannot {action} its master keys: {keys.keyring.error}", inspect))
    return problems


def _unregistered_keys(keys: MasterKeys, registry: Registry, uses: Mapping[str, Use]) -> Iterator[Problem]:
    """Report the objects that came from another cluster without their keys."""
    registered = {it.fingerprint for it in registry.kept()}
    lacking = {it: use for it, use in sorted(uses.items()) if it not in keys.keyring.keys and it not in registered}
    if own := [it for it, use in lacking.items() if use.own]:
        is_lost = own[0] in keys.unavailable and own[0] not in registry.foreign and not keys.cluster.dead_members()
        yield Problem("lost" if is_lost else "at-risk", (
            f"encrypted objects in the bucket {min(lacking[own[0]].own)} cannot be read, since this cluster lacks "
            f"their master key {printable_text(own[0])}; run `p2pfs-cli s3 kms import FILE` with a recovery kit or an "
            "export of the cluster that they came from, or delete them"
        ), (Advice("inspect"),))
    saved = {it.fingerprint for it in registry.foreign.values() if it.is_exported}
    if mirrored := [it for it, use in lacking.items() if use.mirrored and it not in saved]:
        remedy = "run `p2pfs-cli recovery-kit FILE`" if mirrored[0] in registry.foreign else "upgrade to 0.10"
        yield Problem("degraded", (
            f"the mirror of the bucket {min(lacking[mirrored[0]].mirrored)} could not give back its encrypted objects, "
            f"since only its source has their master key; {remedy} at the source, or `p2pfs-cli s3 kms import FILE` "
            "here with the source's export"
        ), (Advice("inspect"),))


def _unsaved_keys(keys: MasterKeys, in_use: Sequence[Version], uses: Mapping[str, Use]) -> Iterator[Problem]:
    """A single machine with data disks promises to survive the loss of any one, so also of the disk with its keys."""
    unsaved = [it for it in in_use if not it.is_exported and it.fingerprint in uses.keys() & keys.keyring.keys.keys()]
    if unsaved and keys.cluster.size == 1 and keys.keyring.config().storage.disks:
        node = keys.cluster.membership.me.name
        yield Problem("degraded", (
            f"the loss of the system disk of {node} would lose all encrypted objects, since no recovery kit recovers "
            f"the master key {_labels(unsaved)}; {KIT_ADVICE}"
        ), (Advice("inspect", node),))


def keys_needed_here(keys: MasterKeys, copies: int) -> str:
    """Name the keys that this node has and fewer than `copies` of the other members have saved; "" if there are none.

    Queries the peers. Those that drain do not count, nor do optional ones, unless there are too few others.
    """
    if not keys.keyring.keys:
        return ""
    try:
        held = [it for it in keys.registry().kept() if it.fingerprint in keys.keyring.keys]
    except errors.Unready:  # the ledger is being replaced, so any of them may be in use
        held = [Version(fingerprint, it.name, it.version, 0) for fingerprint, it in keys.keyring.keys.items()]
    cluster = keys.cluster
    others = [it for it in cluster.members() if not it.drains and it.id != cluster.id]
    essential = [it for it in others if not cluster.is_optional(it)]
    staying = {it.id for it in (essential if len(essential) >= copies else others)}
    states = {id: state for id, state in keys.keyring.ask_peers(KeyringRequest()).items() if id in staying}
    return _labels([it for it in held if len(holders(it, states)) < copies])


def cluster_warnings(keys: MasterKeys) -> list[KeyWarning]:
    """Like `warnings`, after asking the members; none if there are no keys, or the ledger is not readable now."""
    with contextlib.suppress(errors.Unready):
        if (registry := keys.registry()).in_use():
            return list(warnings(keys, registry, keys.keyring.share()))
    return []


def warnings(keys: MasterKeys, registry: Registry, states: Mapping[str, KeyringState]) -> Iterator[KeyWarning]:
    """Yield what endangers the keys. `states` has the members that responded."""
    versions, cluster = registry.in_use(), keys.cluster
    if unexported := [it for it in versions if not it.is_exported]:
        yield KeyWarning(
            "", f"the master key {_labels(unexported)} was never exported, and no kit recovers it",
            "run `p2pfs-cli recovery-kit FILE`, and keep the file apart from the disks and their backups",
        )
    if rare := [it for it in versions if len(holders(it, states)) <= len(cluster.essential_members()) // 2]:
        yield KeyWarning(
            "", f"the master key {_labels(rare)} is saved on too few of the members that respond",
            RESTORE_ADVICE,
        )
    for id, state in sorted(states.items()) if versions else ():
        if state.file_system in VOLATILE_FS and not state.shared_with:
            yield KeyWarning(
                cluster.name_of(id),
                f"its master keys ({state.path}) are on {state.file_system}, which may not survive a restart",
                "mount a volume there, and copy the file to it",
            )
        elif state.shared_with:
            yield KeyWarning(
                cluster.name_of(id),
                f"its master keys ({state.path}) are on the same file system as its blocks "
                f"({state.shared_with[0]}), so whoever gets that disk can decrypt them",
                "set [s3] master_key_file to a file on another disk (p2pfs-cli manual encryption), "
                "restart, and rotate",
            )


def holders(version: Version, states: Mapping[str, KeyringState]) -> list[str]:
    """Return the ids of the members that have a version in their files."""
    return [id for id, state in states.items() if version.fingerprint in state.saved]


def _labels(versions: Sequence[Version]) -> str:
    return ", ".join(it.label for it in versions[:MAX_NAMED]) + " and more" * (len(versions) > MAX_NAMED)


def exportable_keys(keys: MasterKeys) -> tuple[list[Key], list[str]]:
    """Return every key that can be had, also without a majority or its registration, and the labels of the others.

    Current ones are last.
    """
    registry = Registry()
    with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):
        keys.ledger.proposer.sync()
    with contextlib.suppress(errors.Unready):
        registry = keys.sync()
    held = keys.keyring.keys
    versions = sorted(registry.kept(), key=lambda it: registry.named(it.name).current == it.fingerprint)
    found = [key for fingerprint, key in held.items() if fingerprint not in registry.versions]
    found += [Key(it.name, it.number or 1, held[it.fingerprint].material) for it in versions if it.fingerprint in held]
    return found, [it.label for it in registry.in_use() if it.fingerprint not in held]


def mark_exported(keys: MasterKeys, fingerprints: set[str]) -> None:
    """Record that these versions are saved outside the cluster."""
    keys.update(lambda registry: (
        it._replace(is_exported=True) for it in registry.kept() if it.fingerprint in fingerprints and not it.is_exported
    ))
