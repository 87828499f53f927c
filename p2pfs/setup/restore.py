"""`p2pfs-node restore`: brings a node back from its disks, with its configuration file or with a recovery kit.

A run is *guided* if it may ask questions and start the service. A script that names --data or -c expects neither.
"""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, ini
from p2pfs.client.encryption_secrets import Secrets, ask_passphrase
from p2pfs.client.kit_file import read_kit
from p2pfs.client.rpc.connection_pool import SOCKET_NAME, SYSTEM_SOCKET
from p2pfs.config import Config, load
from p2pfs.core.recovery_kit import Kit
from p2pfs.setup import new_disks, system_service
from p2pfs.setup.addresses import has_host
from p2pfs.setup.questions import ask, is_terminal
from p2pfs.setup.restore_config import RestoredConfig
from p2pfs.setup.restore_data import DataRestore, unrecovered
from p2pfs.setup.restore_owner import hand_over, usual_owner
from p2pfs.setup.restore_start import next_steps, start_service
from p2pfs.setup.s3_quickstart import CONFIG
from p2pfs.setup.service_user import CONFIG_DIR, DATA_DIR, Account, acting_as, has_user, is_service_config
from p2pfs.store.datadir import disk_errors, lock_data_dir
from p2pfs.store.disks import registry
from p2pfs.store.disks.disk_identity import user_name
from p2pfs.store.metadata_copy import restore as metadata_restore
from p2pfs.store.metadata_copy.disk_copy import FOLDER

MIN_TIMEOUT_S = 30.0
"""Long enough for a disk to spin up."""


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
