"""Writes the files of a new node: the secret, the identity in the data directory, and the configuration.

The configuration is written last, so an interrupted setup leaves no node and can be run again.
"""

import contextlib
import dataclasses
import os
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.access.node_identity import CLUSTER_FILE, Identity, check_disks_unused
from p2pfs.base import ini
from p2pfs.buckets.master_keys import master_key_file
from p2pfs.config import ALL_OPTIONS, Config, load, new_secret, to_ini
from p2pfs.disks.datadir import disk_errors, lock_data_dir, make_folder, prepare_data_dir, sync_folder, write_atomically
from p2pfs.setup.service_user import KEYS_FOLDER, is_service_config, switch_to_service_user
from p2pfs.setup.system_service import start_command

SECRET_FILE = "secret"
LISTEN = "node.listen"
AUTHENTICATION_OPTIONS = ("cluster.secret", "cluster.secret_file", "cluster.tls_")


class NodeFiles:
    """The location of a new node's files. Constructing it changes nothing on disk."""

    def __init__(self, path: str, options: Iterable[str], unsaved: Iterable[str] = ()) -> None:
        """`path` is the configuration file, and `options` have the form `section.key=value`.

        Options that the environment sets are saved too, except those named in `unsaved`, which may supply the secret.

        Raises Refused if the file already exists, and ConfigError for unusable options.
        """
        self.path = path
        self.options = list(options)
        self.file = Path(ini.absolute(os.path.expanduser(path)))
        self.secret_file = self.file.parent / SECRET_FILE
        given = {option.partition("=")[0].strip() for option in self.options}
        self._unsaved = {name for name in unsaved if ALL_OPTIONS[name].variable in os.environ} - given
        self._needs_secret = not any(
            name.startswith(AUTHENTICATION_OPTIONS) and os.environ[ALL_OPTIONS[name].variable] for name in self._unsaved
        )
        if path_exists(self.file):
            raise errors.Refused(
                f"{path} already exists: p2pfs-node -c {shlex.quote(path)} starts its node; for another node, "
                "name another file in another folder with -c"
            )
        for option in self.options:
            for name in AUTHENTICATION_OPTIONS:
                if option.strip().startswith(name):  # never echo the rest: it may be a secret, with or without an =
                    raise errors.ConfigError(f"-o {name}…: the secret goes to {self.secret_file}")

    def draft(self) -> Config:
        """Return a preview of the configuration, with a throwaway secret. Raises ConfigError."""
        return load(None, [*self.options, *[f"cluster.secret={new_secret()}"] * self._needs_secret])

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directories, check that they are usable, and lock the data directory for the `with` block.

        Raises ConfigError, Refused.
        """
        switch_to_service_user(self.file)
        draft = self.draft()
        data_dir = draft.node.data_dir
        try:
            f"{self.secret_file}{to_ini(draft)}".encode()
        except UnicodeEncodeError:
            raise errors.ConfigError(
                "paths in a configuration file must be valid UTF-8; choose another path"
            ) from None
        if self._needs_secret and path_exists(data_dir / CLUSTER_FILE) and not path_exists(self.secret_file):
            raise errors.Refused(
                f"{data_dir} belongs to a cluster already: put its secret into {self.secret_file} to keep using it, "
                "or name another folder with -o node.data_dir=DIR"
            )
        check_disks_unused(draft)
        with disk_errors(f"cannot make {self.file.parent}"):
            self.file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        prepare_data_dir(data_dir)
        with contextlib.closing(lock_data_dir(data_dir)):
            yield

    def write(self, secrets: Iterable[str], options: Iterable[str] = ()) -> tuple[Config, Identity]:
        """Write all the files, keeping an existing secret file. The constructor's options override `options`.

        Raises ConfigError, NoSpace, and Refused if the data directory belongs to another cluster.
        """
        options = [*options, *self.options]
        if self._needs_secret:
            if not path_exists(self.secret_file):
                write_atomically(self.secret_file, "".join(f"{secret}\n" for secret in secrets).encode("utf-8"))
            options.append(f"cluster.secret_file={self.secret_file}")
        config = load(None, options)
        if config.s3.master_key_file is None and not self.file.is_relative_to(config.node.data_dir):
            config = dataclasses.replace(config, s3=dataclasses.replace(config.s3, master_key_file=self._key_file()))
        identity = Identity(config.node.data_dir, config)
        config = dataclasses.replace(config, node=dataclasses.replace(config.node, id=identity.id))
        write_atomically(self.file, to_ini(config, omit=self._unsaved).encode("utf-8"))
        return config, identity

    def _key_file(self) -> Path:
        """Create the folder for master keys beside the configuration, which is often on a disk without blocks."""
        folder = self.file.parent / KEYS_FOLDER
        with disk_errors(f"cannot make {folder}"):
            make_folder(str(folder))
            sync_folder(str(folder.parent))
        return folder / master_key_file.FILE

    def summary(self, config: Config) -> list[str]:
        """Return lines that describe the written files and how to start the node."""
        key_file = config.s3.master_key_file or config.node.data_dir / master_key_file.FILE
        width = max(len(str(path)) for path in (self.file, self.secret_file, key_file, config.node.data_dir)) + 2
        lines = [
            f"  {self.file!s:<{width}}configuration, every option explained",
            f"  {self.secret_file!s:<{width}}the cluster's secret: anyone who can read it can join",
            f"  {key_file!s:<{width}}master keys for S3's encryption: best on another disk than the data",
            f"  {config.node.data_dir!s:<{width}}data, and this node's identity",
        ]
        if os.geteuid() == 0:
            lines += ["These files belong to root: give them to the user that the node will run as (chown -R)."]
        start = start_command() if is_service_config(self.file) else f"p2pfs-node -c {shlex.quote(self.path)}"
        return [*lines, "", "Start it:", f"  {start}"]


def path_exists(path: Path) -> bool:
    """Return whether the path exists. Raises Refused if it is inaccessible or invalid."""
    with disk_errors(f"cannot look for {path}"), contextlib.suppress(FileNotFoundError, NotADirectoryError):
        path.stat()
        return True
    return False
