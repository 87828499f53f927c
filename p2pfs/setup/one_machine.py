"""Implements `p2pfs-node setup`, which takes a machine from its mounted disks to a running service with an S3 key.

Each step can be repeated, so the same command finishes a run that was interrupted.
"""

import contextlib
import os
import shlex
import sys
from collections.abc import Generator, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access import https_trust
from p2pfs.access.node_identity import check_disks_unused
from p2pfs.base import linux
from p2pfs.client.client import Client
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET
from p2pfs.config import ALL_OPTIONS, Config, is_loopback, load, split_address, value_types
from p2pfs.disks.datadir import LOCK_FILE
from p2pfs.formats.redundancy import MAX_DATA, Redundancy
from p2pfs.health.capacity import DiskSpace, Layout, NodeSpace, usable_bytes
from p2pfs.net.listen import listen_tcp
from p2pfs.setup import new_disks, s3_quickstart, system_service
from p2pfs.setup.listen_addresses import with_port
from p2pfs.setup.new_disks import NewDisk
from p2pfs.setup.service_user import UNIT, USER, has_systemd
from p2pfs.setup.system_service import CONFIG, InstallStep, command_step, parse_arguments
from p2pfs.units import format_size

USAGE = """\
p2pfs-node setup: make this machine a server. It proposes a redundancy for the disks, creates the node, installs and
starts the service, and prints an S3 key and the console's address. Run it as root. Without systemd, it prints the
command that starts the node.

Usage:
  p2pfs-node setup [--parity=CODE | --replicas=N] [--host=ADDR] [--yes | --dry-run] [-o OPTION]... DISK...

DISK is the mount point of a disk. It gets a folder p2pfs; nothing is formatted or deleted.

Options:
  --parity=CODE  use this erasure code: 3+1 needs four disks, and survives the loss of one
  --replicas=N   keep N copies, each on another disk
  --host=ADDR    this machine's address in your network; without it, only this machine can connect. Others get
                 HTTPS; for plain HTTP, behind a proxy or in a VPN, give -o gateway.auto_https=off
  --yes          ask nothing
  --dry-run      only show the choices
  -o OPTION      section.key=value: set another option of node.ini; may be repeated
  -h --help      this text

Example:
  p2pfs-node setup --host=10.0.0.1 /mnt/a /mnt/b /mnt/c /mnt/d
"""
PORTS = {"node": 4801, "gateway": 4880, "s3": 4881}
BLAKE3_HINT = """\
This processor has no SHA instructions. With `-o storage.hash=blake3`, uploads take less CPU time, but files get other
CIDs than IPFS tools give them.
"""
_CHOSEN = ("storage.disks", "cluster.parity", "cluster.replicas", "node.control")
MAX_LOSSES = 2
DISKS_WITH_SPARE = 7
"""From this many disks, the room to repair a lost one without an operator costs little."""


class _Request(NamedTuple):
    """The arguments of `setup`."""

    disks: list[str]
    parity: str | None
    replicas: str | None
    host: str | None
    options: list[str]
    is_confirmed: bool
    is_dry_run: bool


def setup(argv: list[str]) -> Iterator[str]:
    """Run `setup` with these arguments, and yield its output. Raises P2pfsError."""
    if (arguments := parse_arguments(USAGE, ["setup", *argv])) is None:
        yield USAGE.rstrip()
        return
    request = _Request(*(
        arguments[it] for it in ("DISK", "--parity", "--replicas", "--host", "-o", "--yes", "--dry-run")
    ))
    if not request.is_dry_run and os.geteuid() != 0:
        raise errors.Refused("this requires root; with --dry-run, it only shows the choices")
    options = _options(request)
    if os.path.exists(CONFIG):
        _check_same(request, options)
        yield f"{CONFIG} has these disks already."
    else:
        yield from _create(request, options)
    if not request.is_dry_run:
        yield from _start(system_service.load_config([f"node.control={SYSTEM_SOCKET}"]))


def _options(request: _Request) -> list[str]:
    for name in (it.partition("=")[0].strip() for it in request.options):
        if name in _CHOSEN:
            raise errors.UsageError(f"-o {name}: setup sets that itself; see setup --help")
    if (host := request.host) is None:
        return list(request.options)
    is_wildcard = value_types.is_wildcard(with_port(host, 1))
    listens = [f"{it}.listen={with_port(host, n)}" for it, n in PORTS.items() if not (is_wildcard and it == "node")]
    return [*listens, *request.options]


def _requested(request: _Request) -> Redundancy | None:
    if request.parity is not None:
        return Redundancy.parse(request.parity)
    if request.replicas is not None:
        return Redundancy.of_replicas(ALL_OPTIONS["cluster.replicas"].kind.parse(request.replicas))
    return None


def _policy_options(policy: Redundancy) -> list[str]:
    return [f"cluster.parity={policy if policy.is_coded else 'off'}", f"cluster.replicas={policy.replicas}"]


def _check_same(request: _Request, options: list[str]) -> None:
    config, policy = load(CONFIG), _requested(request)
    folders = {new_disks.inspect(it, 0).folder for it in request.disks}
    wanted = load(CONFIG, [*options, *(_policy_options(policy) if policy else ())])
    if folders != set(config.storage.disks) or wanted != config:
        raise errors.Refused(
            f"this machine has a node with other disks or settings; change them in {CONFIG} "
            "(`p2pfs-cli manual operations`)"
        )


def _create(request: _Request, options: list[str]) -> Iterator[str]:
    draft = load(None, [*options, f"cluster.secret={value_types.new_secret()}"])
    disks = [new_disks.inspect(it, draft.storage.reserve_free) for it in request.disks]
    new_disks.check_separate(disks)
    new_disks.check_empty(disks)
    new_disks.check_space(disks)
    for section in PORTS:
        if address := getattr(draft, section).listen:
            listen_tcp(address, f"[{section}] listen")[0].close()
    steps = [] if request.is_dry_run else system_service.missing_steps()
    if draft.storage.hash == "sha2-256" and linux.lacks_sha_instructions():
        yield BLAKE3_HINT
    policy = yield from _choose(request, disks)
    chosen = [f"storage.disks={value_types.PATHS.show(tuple(it.folder for it in disks))}", *_policy_options(policy)]
    if any(map(value_types.is_wildcard, draft.http_addresses)) and (name := _host_name()):
        chosen.append(f"gateway.names={name}")  # for its certificate
    if request.is_dry_run:
        yield f"Nothing was changed. Choice 1 means: {' '.join(f'-o {shlex.quote(it)}' for it in chosen)}"
        return
    for step in (*steps, *_node_steps(disks, [*chosen, *options])):
        step.action()
    yield f"Wrote {CONFIG}, with {policy.title}."


def _host_name() -> str:
    """Return the machine's name, or "" if no URL can have it."""
    with contextlib.suppress(errors.UsageError):
        return str(ALL_OPTIONS["gateway.names"].kind.parse(os.uname().nodename))
    return ""


def _node_steps(disks: list[NewDisk], options: list[str]) -> Iterator[InstallStep]:
    for folder in (str(it.folder) for it in disks):
        yield command_step("install", "-d", "-o", USER, "-g", USER, "-m", "0700", folder)
        yield command_step("runuser", "-u", USER, "--", "touch", folder)  # a parent directory may keep that user out
    # In a process of its own, since it becomes the service's user for good.
    yield command_step(sys.executable, sys.argv[0], "init", "-c", CONFIG, *(f"-o{it}" for it in options))


def _choose(request: _Request, disks: list[NewDisk]) -> Generator[str, None, Redundancy]:
    spaces = [it.space for it in disks]
    if (requested := _requested(request)) and not 1 <= requested.width <= len(disks):
        raise errors.UsageError(f"{len(disks)} disks cannot keep {requested.title}; leave it out to see the choices")
    offered = [Choice.of(requested, spaces)] if requested else choices(spaces)
    yield from (f"{it.folder}  {format_size(int(it.space.free))} free" for it in disks)
    yield from ("", *_table(offered), "")
    if advice := new_disks.boot_advice(disks):
        yield f"{advice}\n"
    if request.is_confirmed or request.is_dry_run:
        return offered[0].policy
    by_answer = {str(number): it for number, it in enumerate(offered, 1)} | dict.fromkeys(("", "y", "yes"), offered[0])
    try:
        return by_answer[input("Type a number, or Enter for 1; anything else cancels: ").strip().lower()].policy
    except (EOFError, KeyError):
        raise errors.Refused("nothing was changed; --yes takes choice 1 without asking") from None


def _table(offered: list[Choice]) -> Iterator[str]:
    yield f"   {'REDUNDANCY':<13}{'USABLE':<12}{'SURVIVES':<15}REPAIRS A LOST DISK"
    for number, (policy, size, has_spare) in enumerate(offered, 1):
        survives = {0: "NO lost disk", 1: "any disk"}.get(policy.parity, f"any {policy.parity} disks")
        repair = "by itself, if there is room" if has_spare else "when it is replaced" if policy.parity else "never"
        yield f"{number}  {policy.title:<13}{format_size(size):<12}{survives:<15}{repair}"
    yield "None survives the loss of the machine. With parity, files under 256 KiB take as much as replicas."


def _start(config: Config) -> Iterator[str]:
    check_disks_unused(config)  # the service would only log that its data directory is lost
    yield from system_service.start()
    yield from _summary(config, s3_quickstart.provision(config, s3_quickstart.S3Settings()) if has_systemd() else None)


def _summary(config: Config, key: s3_quickstart.S3Credentials | None) -> Iterator[str]:
    def url(address: str) -> str:
        host = next(iter(config.gateway.names.split()), os.uname().nodename)
        reachable = with_port(host, split_address(address)[1]) if value_types.is_wildcard(address) else address
        return f"{config.scheme(address)}://{reachable}"

    if address := config.s3.listen:
        if key is None:
            yield f"\nS3 is then at {url(address)}. Make a key that may do everything:"
            yield "  p2pfs-cli s3 key new --role=admin"
        else:
            yield "\nFor S3 clients; this key may do everything:"
            lines = s3_quickstart.format_credentials(url(address), key, is_terminal=True).splitlines()
            yield from (f"  export {it}" for it in lines)
            if config.has_auto_https(address):
                with Client(str(config.control_path)) as client:
                    ca = client.own_facts().https_ca or ""
                yield from (f"  {it}" for it in https_trust.shell_lines(ca, https_trust.MOST))
                yield "The last two lines make a client trust this server. For rclone, then `unset AWS_CA_BUNDLE`."
        if is_loopback(address):
            yield f"Only this machine can connect. For others, change `listen` under [gateway] and [s3] in {CONFIG}."
        elif config.scheme(address) == "http":
            yield "This is plain HTTP, for a proxy or a VPN. For HTTPS: p2pfs-cli https on"
    if config.gateway.listen:
        yield f"\nThe console is at {url(config.gateway.listen)}/; log in with that key, or run `p2pfs-cli web`."
        if config.has_auto_https(config.gateway.listen):
            yield "A browser warns until you import the authority that `p2pfs-cli https ca` prints."
    reload = f"systemctl reload {UNIT}" if has_systemd() else f"kill -HUP $(cat {config.node.data_dir / LOCK_FILE})"
    yield f"""
Next, as root (`p2pfs-cli manual start` has the details):
  1. Hear of a dead disk: set [alerts] webhooks in {CONFIG}, then
       {reload} && p2pfs-cli test-alert
  2. Make a recovery kit, and keep it on another machine. Without it, the keys die with the system disk.
       p2pfs-cli recovery-kit --passphrase node.kit
  3. For backups with restic, make a key that cannot destroy them:
       p2pfs-cli s3 mb backups && p2pfs-cli s3 key new --role=restic --bucket=backups"""


# --- redundancy choices --------------------------------------------------------------------------------
# The redundancy policies that suit the disks of a single machine, and the one to propose.

class Choice(NamedTuple):
    """A policy, and what it gives on these disks."""

    policy: Redundancy
    usable_bytes: int
    has_spare: bool
    """Whether the other disks can take over the blocks of a lost one."""

    @classmethod
    def of(cls, policy: Redundancy, disks: Sequence[DiskSpace]) -> Choice:
        """Estimate as `df` does."""
        size = usable_bytes([NodeSpace(1, tuple(disks))], Layout(policy, policy.width))
        return cls(policy, size, policy.parity > 0 and policy.width < len(disks))


def choices(disks: Sequence[DiskSpace]) -> list[Choice]:
    """Return the proposal, then the roomiest policy for each other number of losses, with and without a spare disk."""
    count = len(disks)
    best: dict[tuple[int, bool], Choice] = {}
    for losses in range(min(1, count - 1), MAX_LOSSES + 1):
        for data in range(1, min(MAX_DATA, count - losses) + 1):
            it = Choice.of(Redundancy(data, losses), disks)
            if it.usable_bytes > best.setdefault((losses, it.has_spare), it).usable_bytes:
                best[losses, it.has_spare] = it
    proposal = max(
        (it for it in best.values() if it.policy.parity == min(MAX_LOSSES, count // 2)),
        key=lambda it: (it.has_spare and count >= DISKS_WITH_SPARE, it.usable_bytes),
    )
    return sorted(best.values(), key=lambda it: (it != proposal, -it.usable_bytes))
