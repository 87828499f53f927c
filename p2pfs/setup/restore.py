"""`p2pfs-node restore`: brings a node back from its disks, with its configuration file or with a recovery kit.

A run is *guided* if it may ask questions and start the service. A script that names --data or -c expects neither.
"""

import contextlib
import os
import shlex
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.admin.verbs import CLOCK
from p2pfs.backup.recovery_kit import Kit
from p2pfs.base import ini
from p2pfs.base.terminal import ask, is_terminal
from p2pfs.client.client import Client
from p2pfs.client.encryption_secrets import Secrets, ask_passphrase
from p2pfs.client.kit_file import read_kit
from p2pfs.client.rpc.connection_pool import SOCKET_NAME, SYSTEM_SOCKET
from p2pfs.cluster.members_file import has_other_members
from p2pfs.config import Config, load
from p2pfs.disks.datadir import FORMAT_FILE, LOCK_FILE, disk_errors, lock_data_dir
from p2pfs.disks.set import registry
from p2pfs.disks.set.disk_identity import user_name
from p2pfs.disks.set.registry import MARKER_FILES
from p2pfs.formats.json_records import encode
from p2pfs.health.status_summary import digest
from p2pfs.metadata_copy import restore as metadata_restore
from p2pfs.metadata_copy.disk_copy import FOLDER, LEDGER
from p2pfs.metadata_copy.restore import is_unused
from p2pfs.setup import accept, new_disks, system_service
from p2pfs.setup.listen_addresses import has_host
from p2pfs.setup.node_files import SECRET_FILE
from p2pfs.setup.restore_config import RestoredConfig
from p2pfs.setup.restore_data import DataRestore, unrecovered
from p2pfs.setup.s3_quickstart import CONFIG
from p2pfs.setup.service_user import CONFIG_DIR, DATA_DIR, Account, acting_as, has_systemd, has_user, is_service_config

MIN_TIMEOUT_S = 30.0
"""Long enough for a disk to spin up."""

HEALTH_WAIT_S = 20.0
POLL_S = 0.5


class RestoreRequest(NamedTuple):
    """The arguments of `restore` without -c."""

    folder: str | None
    """The data directory, or None for the service's."""
    disks: list[str]
    kit: str | None
    passphrase_file: str | None
    options: list[str]
    host: str | None
    is_confirmed: bool


def restore(path: str, options: list[str], is_confirmed: bool) -> Iterator[str]:
    """Restore the node that this configuration describes, and yield the lines to print. Raises P2pfsError."""
    file = Path(ini.absolute(os.path.expanduser(path)))
    is_service = is_service_config(file) and os.geteuid() == 0 and has_user()
    starts = is_service and (is_confirmed or is_terminal())
    config = system_service.load_config(options, path) if is_service else load(path, options)
    data_dir, storage = Path(os.path.abspath(config.node.data_dir)), config.storage
    paths = [os.path.abspath(it) for it in storage.disks]
    if starts:
        system_service.check_stopped()
    data = DataRestore(data_dir, paths, config.node.id, max(MIN_TIMEOUT_S, storage.disk_timeout))
    if starts:
        system_service.end_retries()
    if owner := Account.of_service() if is_service else None:
        yield from hand_over(owner, data_dir, paths)
    with acting_as(owner):
        data.set_aside_other_node()
        lines = data.run(opens_buckets=False) or _refuse_current(data_dir)
        lines += unrecovered(data_dir, config)
    yield from lines
    if starts:
        yield from start_service(data_dir, paths, False, is_confirmed)
    elif is_service_config(file):
        yield from ("", "Start it:", f"  {system_service.start_command()}", *next_steps(data_dir, False, SYSTEM_SOCKET))
    else:
        yield from ("", "Start it:", f"  p2pfs-node -c {shlex.quote(path)}")
        yield from next_steps(data_dir, False, str(config.control_path))


def restore_machine(request: RestoreRequest) -> Iterator[str]:
    """Make a node that starts and serves, and yield the lines to print. Raises P2pfsError."""
    if request.folder == "" or not (request.disks or request.kit):
        raise errors.UsageError("name the mount points of the node's disks: p2pfs-node restore /mnt/a /mnt/b")
    if request.passphrase_file is not None and request.kit is None:
        raise errors.UsageError("--passphrase-file is for the kit; name that with --kit")
    if request.folder is None and os.geteuid() != 0:
        raise errors.Refused("restoring the service requires root; for a node of your own, name its --data=DIR")
    return _MachineRestore(request).run()


class _MachineRestore:
    """One run. Nothing is written until all questions are answered and all checks have passed."""

    def __init__(self, request: RestoreRequest) -> None:
        self._request = request
        self._kit = self._read_kit(request.kit)
        self._paths, self._absent = _with_known_disks(_disk_folders(request.disks))
        self._is_guided = request.folder is None or request.is_confirmed or is_terminal()
        self._data_dir = Path(os.path.abspath(os.path.expanduser(request.folder or DATA_DIR)))
        self._is_installed = str(self._data_dir) == DATA_DIR and os.path.isdir(CONFIG_DIR)
        self._starts = request.folder is None or (
            self._is_guided and self._is_installed and os.geteuid() == 0 and has_user()
        )
        self._steps = system_service.missing_steps() if request.folder is None else []
        self._surviving = _service_config(self._paths) if self._starts else None
        if self._surviving and request.folder is None:
            self._data_dir = self._surviving.node.data_dir
        if self._starts:
            system_service.check_stopped()

    def run(self) -> Iterator[str]:
        """Restore the node, and yield what happens."""
        if not self._paths:
            yield from self._run_without_disks()
            return
        data_dir = self._data_dir
        data = DataRestore(data_dir, self._paths, "", MIN_TIMEOUT_S)
        config = self._plan_config(data) if self._needs_config(data) else None
        owner = yield from self._prepare(Path(data.copies[0][0], FOLDER))
        with acting_as(owner):
            lines, socket = self._write(data, config)
        yield from lines
        if self._starts:
            yield from start_service(data_dir, self._paths, True, self._request.is_confirmed)
            return
        yield from self._how_to_start(config, owner) if config else ("", "Start the node as you did before.")
        yield from next_steps(data_dir, True, SYSTEM_SOCKET if self._is_installed else socket)

    def _read_kit(self, path: str | None) -> Kit | None:
        secrets = Secrets(None, lambda: ask_passphrase(self._request.passphrase_file, is_new=False))
        return None if path is None else read_kit(os.path.expanduser(path), secrets.passphrase)

    def _needs_config(self, data: DataRestore) -> bool:
        """A configuration that has survived is kept, since it has the alerts and webhooks, which the disks lack."""
        if self._kit or self._request.options or self._request.host:
            return True
        if self._surviving and self._surviving.node.id in ("", data.copies[0][1].node):
            return self._surviving.node.data_dir != self._data_dir
        return not data.is_same_node or (self._starts and not self._surviving)

    def _plan_config(self, data: DataRestore | None) -> RestoredConfig:
        request = self._request
        if self._kit is None and self._is_guided and not request.is_confirmed:
            self._kit = self._read_kit(_ask_for_kit())
        copies = data.copies if data else []
        config = RestoredConfig(self._data_dir, copies, [*self._paths, *self._absent], self._kit, request.options)
        if (self._is_guided or request.host) and (lost := config.lost_hosts()):
            host = request.host or _ask_for_host(lost[0], request.is_confirmed)
            if host not in lost and not has_host(host):
                raise errors.UsageError(f"this machine does not have the address {host}; `ip address` lists its own")
            config.move(lost, host)
        return config

    def _prepare(self, owned: Path) -> Generator[str, None, Account | None]:
        """Create the directory, and return the user for whom root works, if any. `owned` is a file of the node."""
        for step in self._steps:
            step.action()
        if self._starts:
            system_service.end_retries()
        with disk_errors(f"cannot make {self._data_dir}"):
            self._data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        may_give = self._request.is_confirmed
        if owner := Account.of_service() if self._starts else usual_owner(self._data_dir, owned, may_give):
            yield from hand_over(owner, self._data_dir, self._paths)
        return owner

    def _write(self, data: DataRestore, config: RestoredConfig | None) -> tuple[list[str], str]:
        """Return the lines to print, and the node's control socket."""
        data_dir = self._data_dir
        data.set_aside_other_node()
        if config is None:
            settings = metadata_restore.stored_settings(data.copies)
            lines = data.run(opens_buckets=True) or _refuse_current(data_dir)
            lines += unrecovered(data_dir, _config_of(settings | {"node.data_dir": str(data_dir)}))
            return lines, settings.get("node.control") or str(data_dir / SOCKET_NAME)
        with contextlib.closing(lock_data_dir(data_dir)):  # first, since without it no second run could restore
            written = config.write()
        lines = data.run(opens_buckets=True)
        config.release_cluster()
        if self._starts:
            config.copy_to(Path(system_service.CONFIG))
        lines += [
            f"The disk {it} is absent: mount it, or once the node runs, `p2pfs-cli disk replace {shlex.quote(it)} NEW`."
            for it in self._absent
        ]
        lines += config.remarks
        lines += unrecovered(data_dir, written, config.has_secret, has_kit=self._kit is not None)
        return lines, str(written.control_path)

    def _run_without_disks(self) -> Iterator[str]:
        data_dir = self._data_dir
        if self._kit and (listed := self._kit.settings.get("storage.disks")):
            raise errors.UsageError(f"name the directories of the node's disks too; they were {listed}")
        if not metadata_restore.is_unused(data_dir):
            raise errors.Refused(f"{data_dir} holds the data of a node; name an empty directory")
        config = self._plan_config(None)
        owner = yield from self._prepare(data_dir)
        with acting_as(owner), contextlib.closing(lock_data_dir(data_dir)):
            config.write()
            if self._starts:
                config.copy_to(Path(system_service.CONFIG))
        yield from (f"Wrote {data_dir / CONFIG}, the secret and the master keys for a new node.", *config.remarks)
        yield (
            "Not recovered: the content, as the node had no [storage] disks. It comes from other members, or from "
            "backups."
        )
        yield from system_service.start() if self._starts else self._how_to_start(config, owner)

    def _how_to_start(self, config: RestoredConfig, owner: Account | None) -> list[str]:
        if self._is_installed:
            copy = f"cp -p {self._data_dir / CONFIG} {CONFIG_DIR}/"
            return ["", "Start it:", f"  {copy} && {system_service.start_command()}"]
        return ["", f"Start it{f' as the user {user_name(owner.uid)}' if owner else ''}:", f"  {config.start_command}"]


def _service_config(paths: list[str]) -> Config | None:
    """Return the service's configuration, if it is usable and lists these disks."""
    with contextlib.suppress(errors.ConfigError):
        config = system_service.load_config()
        if paths and set(paths) <= set(map(str, config.storage.disks)):
            return config
    return None


def _config_of(settings: dict[str, str]) -> Config | None:
    with contextlib.suppress(errors.ConfigError):
        return load(None, [f"{name}={text}" for name, text in settings.items()])
    return None


def _ask_for_kit() -> str | None:
    answer = ask(
        "The recovery kit has the secrets that the access keys need, and the alert settings.\n"
        "Path of the kit (Enter if you have none): "
    )
    if answer is None:
        raise errors.Refused("nothing was changed; name the kit with --kit=FILE, or go on without one with --yes")
    return answer or None


def _ask_for_host(lost: str, is_confirmed: bool) -> str:
    problem = f"the node had the address {lost}, which this machine does not have"
    if is_confirmed or not (answer := ask(f"Type this machine's address, since {problem}: ")):
        raise errors.Refused(f"nothing was changed: {problem}; give it that address, or name its own with --host=ADDR")
    return answer


def _disk_folders(disks: list[str]) -> list[str]:
    """Like `setup`, take a mount point for the folder below it."""
    paths = [os.path.abspath(os.path.expanduser(it)) for it in disks]
    below = {it: os.path.join(it, new_disks.FOLDER) for it in paths}
    used = metadata_restore.used_disks([*paths, *below.values()], MIN_TIMEOUT_S)
    return list(dict.fromkeys(below[it] if it not in used and below[it] in used else it for it in paths))


def _with_known_disks(paths: list[str]) -> tuple[list[str], list[str]]:
    """Add the disks that the markers list and that are where they were. Return all those, and the absent ones."""
    markers = [it for it in map(_marker, metadata_restore.used_disks(paths, MIN_TIMEOUT_S)) if it is not None]
    records = {it.id: it for it in sorted((it for m in markers for it in m.records), key=lambda it: it.revision)}
    others = {
        it.path: it.id for it in records.values() if it.mode in (registry.ACTIVE, registry.DRAINING)
        and it.path not in paths and all(it.id != marker.disk for marker in markers)
    }
    found = [
        path for path in metadata_restore.used_disks(list(others), MIN_TIMEOUT_S)
        if (marker := _marker(path)) and marker.disk == others[path]
    ]
    return [*paths, *found], [path for path in others if path not in found]


def _marker(path: str) -> registry.DiskList | None:
    with contextlib.suppress(OSError, errors.Refused):  # the node reports it
        return registry.read_marker(path)
    return None


def _refuse_current(data_dir: Path) -> list[str]:
    raise errors.Refused(f"{data_dir} holds the data of a node, and its disks have nothing newer; start that node")


def start_service(data_dir: Path, disks: list[str], are_buckets_open: bool, is_confirmed: bool) -> Iterator[str]:
    """Start the node, offer to accept its state, and report its health. `is_confirmed` accepts without asking."""
    yield from _check_fstab(disks)
    yield ""
    yield from system_service.start()
    if not has_systemd():
        yield from next_steps(data_dir, are_buckets_open, SYSTEM_SOCKET)
        return
    if not has_other_members(data_dir):  # otherwise they confirm its state
        yield from _offer_to_accept(is_confirmed)
    yield "\nRepeat any backup that the failure has interrupted, and make a new kit with `p2pfs-cli recovery-kit FILE`."
    yield from _health()


def _check_fstab(paths: list[str]) -> Iterator[str]:
    disks = []
    for path in paths:
        with contextlib.suppress(errors.P2pfsError):  # the node reports a disk that it cannot use
            disks.append(new_disks.inspect(path, 0))
    yield from filter(None, [new_disks.boot_advice(disks)])


def _offer_to_accept(is_confirmed: bool) -> Iterator[str]:
    for is_for_clock in sorted({it.kind == CLOCK for it in accept.request(SYSTEM_SOCKET).doubts if it.is_reported}):
        if not (is_for_clock and is_confirmed):  # --yes does not vouch for the date
            yield ""
            if refusal := (yield from accept.offer(SYSTEM_SOCKET, is_for_clock, is_confirmed)):
                yield f"The node runs, but {refusal}."


def _health() -> Iterator[str]:
    """Wait a moment for the node's first checks."""
    end = time.monotonic() + HEALTH_WAIT_S
    with Client(SYSTEM_SOCKET) as client:
        while (status := client.status()).verdict != "healthy" and time.monotonic() < end:
            time.sleep(POLL_S)
    yield f"p2pfs-cli status says: {status.verdict}"
    yield from (f"  {it}" for it in digest(encode(status)).lines())


def next_steps(data_dir: Path, are_buckets_open: bool, socket: str) -> Iterator[str]:
    """Say what a restored node needs after the operator has started it."""
    yield "\nIt may have run without these disks, so it frees no space until its state is confirmed."
    if (data_dir / LEDGER).exists():
        yield "Buckets open at once." if are_buckets_open else "Buckets are closed until then."
    if has_other_members(data_dir):
        yield "Another member confirms it."
    else:
        yield "Once it runs, this command shows what it has, and asks you to confirm that:"
        yield f"  {accept.accept_command(socket)}"


def usual_owner(data_dir: Path, owned: Path, may_give: bool) -> Account | None:
    """Return for whom root restores: the user who has `owned`, a file of the node. None means no switch.

    If `data_dir` is another user's, that user gets the disks. Unless `may_give`, this raises Refused instead.
    """
    with disk_errors(f"cannot use {data_dir}"):
        owner, previous = Account.owning(data_dir), Account.owning(owned)
        if owner.uid not in (0, previous.uid) and not may_give:
            raise errors.Refused(
                f"{data_dir} and the disks belong to different users. To give the disks to {user_name(owner.uid)}, "
                "run this as root with --yes; or name another directory"
            )
        if owner.uid == 0 and is_unused(data_dir):  # otherwise its node has run as root
            owner = previous
    return owner if os.geteuid() == 0 and owner.uid != 0 else None


def hand_over(owner: Account, data_dir: Path, disks: list[str]) -> Iterator[str]:
    """Give the directories to `owner`, whose number may differ on a new system, and say which take time.

    Raises Refused, NoSpace.
    """
    for folder, marks in ((str(data_dir), (FORMAT_FILE,)), *((it, MARKER_FILES) for it in disks)):
        with disk_errors(f"cannot give {folder} to the user {user_name(owner.uid)}"):
            real = Path(folder).resolve()
            marked = [real / it for it in marks if os.path.lexists(real / it)]
            if old := {it.lstat().st_uid for it in marked} - {owner.uid}:
                yield f"Giving {folder} to the user {user_name(owner.uid)}."
                _change_tree(real, old, owner, marks)
            # The marks come last, so that an interrupted run is repeated.
            for path in (real, real / SECRET_FILE, real / LOCK_FILE, *marked):
                if os.path.lexists(path) and path.lstat().st_uid != owner.uid:
                    os.chown(path, *owner, follow_symlinks=False)


def _change_tree(top: Path, old_uids: set[int], owner: Account, marks: tuple[str, ...]) -> None:
    """Like `chown -R --from`, since a disk may have other users' files too. It follows no link."""
    def fail(error: OSError) -> None:
        raise error

    for folder, folders, files, fd in os.fwalk(top, onerror=fail):
        for name in (*folders, *files):
            is_mark = name in marks and Path(folder) == top
            if not is_mark and os.lstat(name, dir_fd=fd).st_uid in old_uids:
                os.chown(name, *owner, dir_fd=fd, follow_symlinks=False)
