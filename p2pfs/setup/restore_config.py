"""The part of `restore` that writes a node's configuration, secret and keys, from a kit and from its disks."""

import contextlib
import itertools
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.access.node_identity import CLUSTER_FILE, KEY_FILE
from p2pfs.backup.recovery_kit import Kit
from p2pfs.buckets.master_keys import master_key_file
from p2pfs.buckets.master_keys.recovery_keys import RESTORED_FILE, own_secret_path
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET
from p2pfs.cluster import members_file
from p2pfs.config import ALL_OPTIONS, Config, load, new_secret, split_address, to_ini, value_types
from p2pfs.config.oidc import PROVIDERS, Provider
from p2pfs.config.options import PRIVATE_OPTIONS, WEBHOOK_OPTIONS
from p2pfs.config.webhooks import WEBHOOKS, Webhook, by_unique_name
from p2pfs.disks.datadir import disk_errors, write_atomically
from p2pfs.metadata_copy.disk_copy import OWN_SECRET, Manifest
from p2pfs.metadata_copy.restore import stored_file, stored_settings
from p2pfs.net.certificates import derive_authority, read_pem
from p2pfs.net.pem import read_file
from p2pfs.setup.listen_addresses import has_host, with_port
from p2pfs.setup.node_files import SECRET_FILE
from p2pfs.setup.s3_quickstart import CONFIG, unsaved_options

SECRET_OPTION = "cluster.secret_file"
_OWN_CA = ("cluster.tls_cert", "cluster.tls_key", "cluster.tls_ca")
_OWN_CA_REMEDY = (
    f"give --kit, or {', '.join(_OWN_CA)} with -o, with the key that it had. Without that key, another member can read "
    "the disks with `p2pfs-cli disk recover`"
)
_HTTPS = ("gateway.tls_cert", "gateway.tls_key")
_LISTENERS = ("gateway.listen", "gateway.share_listen", "s3.listen", "s3.website_listen")
_FIXED = ("node.data_dir", "node.id")
_OUTPUTS = (value_types.OPTIONAL_PATH, value_types.OUTPUT)


class RestoredConfig:
    """The files that a restored node needs in its directory. The constructor plans them, and writes nothing."""

    def __init__(
        self, data_dir: Path, copies: list[tuple[str, Manifest]], disks: list[str], kit: Kit | None, options: list[str]
    ) -> None:
        """`copies` are newest first. Raises Refused if the node could not start, and ConfigError."""
        self.remarks: list[str] = []
        self.has_secret = True
        """Whether the node gets the secret that it had."""
        self._data_dir, self._copies, self._kit, self._options = data_dir, copies, kit, options
        self._given = {it.partition("=")[0].strip() for it in options}
        if fixed := self._given & {*_FIXED, "storage.disks"}:
            raise errors.UsageError(f"-o {min(fixed)}: restore sets it, from --data and the disks that you name")
        self._given |= {name for name, option in ALL_OPTIONS.items() if os.environ.get(option.variable)}
        self._cluster = stored_file(copies, CLUSTER_FILE).decode("ascii", "replace").strip()
        self._files: dict[Path, bytes] = {}
        node = copies[0][1].node if copies else ""
        self._is_own_kit = kit is not None and node in ("", kit.node)
        if kit is not None and not self._is_own_kit and not any(map(self._is_cluster_secret, kit.secrets)):
            raise errors.Refused(f"the kit is that of the node {kit.node!r}, and the disks belong to {node}")
        self._settings = self._old_settings()
        old_dir = self._settings.get("node.data_dir", "")
        self._was_in_data_dir = self._settings.get(SECRET_OPTION) in (None, f"{old_dir}/{SECRET_FILE}")
        self._move_paths(old_dir, disks)
        self._settings |= {"node.data_dir": str(data_dir), "node.id": node}
        self._plan_files()
        self._plan_secret()

    def _old_settings(self) -> dict[str, str]:
        """The disks have the latest options, but no webhooks or alerts."""
        from_kit = self._kit.settings if self._kit and self._is_own_kit else {}
        stored = {name: it for name, it in stored_settings(self._copies).items() if name not in PRIVATE_OPTIONS}
        settings = (stored or from_kit) | {name: from_kit[name] for name in PRIVATE_OPTIONS if name in from_kit}
        if not settings:
            self.remarks.append(
                f"Not recovered: the options, which have their defaults. Check [cluster] replicas and parity, and the "
                f"addresses, in {self._data_dir / CONFIG}."
            )
        elif not from_kit:
            self.remarks.append("The options are those on the disks, which never have [s3] webhooks or alerts.")
        if unknown := sorted(settings.keys() - ALL_OPTIONS.keys()):
            raise errors.Refused(f"the node had the option {unknown[0]!r} of a newer p2pfs; restore with that version")
        return settings

    def _move_paths(self, old_dir: str, disks: list[str]) -> None:
        """Follow the node to its new directory and to where its disks are now."""
        was_listed = old_dir in map(str, value_types.PATHS.parse(self._settings.get("storage.disks", "")))
        listed = dict.fromkeys([*disks, *[str(self._data_dir)] * was_listed])
        self._settings["storage.disks"] = value_types.PATHS.show(tuple(map(Path, listed)))
        for name, text in list(self._settings.items()):
            if ALL_OPTIONS[name].kind in _OUTPUTS and old_dir and text.startswith(f"{old_dir}/"):
                self._settings[name] = str(self._data_dir / text.removeprefix(f"{old_dir}/"))

    def _plan_files(self) -> None:
        """Take the files that the options name from the kit, unless they are still there."""
        settings, old = self._settings, self._kit.settings if self._kit and self._is_own_kit else {}
        for group in (_OWN_CA, _HTTPS):
            names = [name for name in group if name in settings and name not in self._given]
            is_replaced = group == _OWN_CA and not self._is_own_certificate(settings.get(_OWN_CA[0], ""))
            found = {
                name: self._file(None if is_replaced else Path(settings[name]), old.get(name, ""), f"{name}.pem")
                for name in names
            }
            if all(found.values()):
                settings |= {name: str(path) for name, path in found.items()}
            elif group == _HTTPS:
                self._drop_https()
            else:
                raise errors.Refused(f"the files of the node's certificate are gone: {_OWN_CA_REMEDY}")
        given = {name.strip(): text.strip() for name, _, text in (it.partition("=") for it in self._options)}
        if (path := given.get(_OWN_CA[0])) and not self._is_own_certificate(path):
            raise errors.Refused(f"{path} is no certificate of the node with these disks: {_OWN_CA_REMEDY}")
        for name, prefix in zip(WEBHOOK_OPTIONS, ("webhook", "alert"), strict=True):
            webhooks = by_unique_name(ALL_OPTIONS[name].kind.parse(settings.get(name, ""))).items()
            settings[name] = WEBHOOKS.show(tuple(self._webhook(it, f"{prefix}-{stem}") for stem, it in webhooks))
        if "oidc.providers" in settings.keys() - self._given:
            providers = PROVIDERS.parse(settings["oidc.providers"])
            settings["oidc.providers"] = PROVIDERS.show(tuple(map(self._with_files, providers)))
        for name, text in list(settings.items()):
            is_output = ALL_OPTIONS[name].kind in _OUTPUTS and name not in (*_OWN_CA, *_HTTPS, SECRET_OPTION)
            folder = Path(text).parent
            if is_output and name not in self._given and folder != self._data_dir and not os.path.isdir(folder):
                if text != SYSTEM_SOCKET:  # the service sets that itself
                    self.remarks.append(f"There is no directory {folder}, so {name} has its default.")
                del settings[name]

    def _webhook(self, it: Webhook, stem: str) -> Webhook:
        return it._replace(
            token_file=it.token_file and self._file(it.token_file, str(it.token_file), f"{stem}.token"),
            ca_file=it.ca_file and self._file(it.ca_file, str(it.ca_file), f"{stem}.pem"),
        )

    def _with_files(self, provider: Provider) -> Provider:
        """A lost file keeps its path: without a ca_file or jwks_file, other keys would be trusted."""
        for field, path in provider.files.items():
            if found := self._file(Path(path), path, f"oidc-{provider.name}.{field.removesuffix('_file')}"):
                provider = provider._replace(**{field: str(found)})
            else:
                self.remarks.append(f"Not recovered: the {field} of {provider.name} in [oidc] providers.")
        return provider

    def _is_own_certificate(self, path: str) -> bool:
        """The id follows from the key, so a node with a new key would find its disks foreign."""
        with contextlib.suppress(OSError, ValueError):
            return self._settings["node.id"] in ("", read_pem(read_file(Path(path).expanduser())).id)
        return False

    def _drop_https(self) -> None:
        """Serve only this machine, since clients must not reach the same addresses without encryption."""
        for name in _HTTPS:
            self._settings.pop(name, None)
        for name in _LISTENERS:
            if address := self._settings.get(name):
                self._settings[name] = f"127.0.0.1:{split_address(address)[1]}"
        self.remarks.append(
            f"Not recovered: the certificate for HTTPS. Until you set {' and '.join(_HTTPS)} and the addresses again, "
            "the node serves plain HTTP on 127.0.0.1 only."
        )

    def _file(self, path: Path | None, path_in_kit: str, name: str) -> Path | None:
        if path and os.access(path, os.R_OK):
            return path
        if self._kit is None or path_in_kit not in self._kit.files:
            return None
        self._files[self._data_dir / name] = self._kit.files[path_in_kit]
        return self._data_dir / name

    def _plan_secret(self) -> None:
        settings, kit, own_file = self._settings, self._kit, self._data_dir / SECRET_FILE
        old_file = Path(settings.pop(SECRET_OPTION, own_file))
        if "cluster.tls_ca" in settings.keys() | self._given:
            return
        if self._copies and not stored_file(self._copies, KEY_FILE):
            raise errors.Refused(f"the disks have no {KEY_FILE}: {_OWN_CA_REMEDY}")
        if any(it.strip().startswith("cluster.secret=") for it in self._options):
            raise errors.ConfigError(f"-o cluster.secret…: put the secret into {own_file}")
        if self._given & {"cluster.secret", SECRET_OPTION}:
            return
        if kit is not None and kit.own_secret and not self._copies:
            self._files[self._data_dir / OWN_SECRET] = f"{kit.own_secret}\n".encode()
        if not self._cluster and not (kit and kit.secrets):
            return  # it has its own secret, which is on the disks
        is_member = members_file.lists_other_members(stored_file(self._copies, members_file.FILE))
        in_kit = kit.secrets if kit else []
        is_outdated = bool(self._cluster and in_kit) and not any(map(self._is_cluster_secret, in_kit))
        outdated = "the kit is outdated: the node has had another cluster secret since it was made"
        if is_outdated:
            self.remarks.append(f"Note that {outdated}.{' Its secret is left out.' * is_member}")
        if is_outdated and is_member:
            in_kit = []  # it may have been retired because it leaked
        known = dict.fromkeys([*in_kit, *_secrets_in(own_file), *_secrets_in(old_file)])
        if not known and is_member:
            raise errors.Refused(
                f"{f'{outdated}; ' * is_outdated}the node is a member of a cluster, and needs its secret: give any "
                f"member's current kit with --kit, or copy a member's secret to {own_file}. If all have lost it, put "
                "the same new one there on each (`p2pfs-node --new-secret`)"
            )
        secrets = sorted(known, key=lambda it: not self._is_cluster_secret(it)) or [new_secret()]
        if set(_secrets_in(old_file)) != set(secrets):
            self._files[old_file := own_file] = "".join(f"{it}\n" for it in secrets).encode()
        settings[SECRET_OPTION] = str(old_file)
        if is_outdated and not self._is_cluster_secret(secrets[0]):
            self.remarks.append(
                f"It uses the kit's retired secret, which is in {old_file}. If you have a newer kit, stop the node and "
                "restore again with that. If this secret had leaked, replace it (`p2pfs-cli manual security`)."
            )
        elif len(secrets) > 1:
            self.remarks.append(self._name_secrets(old_file, secrets))

    def _name_secrets(self, path: Path, secrets: list[str]) -> str:
        """Tell them apart by their places in the file, since the output must not show any part of a secret."""
        in_file = secrets if path in self._files else list(_secrets_in(path))
        current = next((n for n, it in enumerate(in_file, 1) if self._is_cluster_secret(it)), 1)
        others = " and ".join(str(n) for n in range(1, len(in_file) + 1) if n != current)
        return (
            f"It accepts {len(secrets)} cluster secrets. In {path}, number {current} from the top is current, and "
            f"number {others} retired, unless you were just introducing it. Access keys that were made under a "
            "retired secret need it: replace them, then delete its line, and reload."
        )

    def _is_cluster_secret(self, secret: str) -> bool:
        spellings = value_types.spellings(value_types.Secret(secret))
        return any(derive_authority(it.reveal()).fingerprint == self._cluster for it in spellings)

    def lost_hosts(self) -> list[str]:
        """Return the hosts in the node's addresses that this machine does not have."""
        addresses = filter(None, map(self._settings.get, {"node.listen", *_LISTENERS} - self._given))
        return sorted(host for host in {split_address(it)[0] for it in addresses} if not has_host(host))

    def move(self, old_hosts: list[str], host: str) -> None:
        """Put `host` in place of the old ones."""
        for name in ("node.listen", "node.advertise", *_LISTENERS):
            if (address := self._settings.get(name)) and split_address(address)[0] in old_hosts:
                self._settings[name] = with_port(host, split_address(address)[1])

    def write(self) -> Config:
        """Write the files, and keep those that they replace under other names. Raises ConfigError, NoSpace, Refused."""
        for path, data in self._files.items():
            self._replace(path, data)
        settings = {name: text for name, text in self._settings.items() if name in _FIXED or name not in self._given}
        config = load(None, [*(f"{name}={text}" for name, text in settings.items()), *self._options])
        if self._kit is not None and self._kit.master_keys:
            key_file = config.s3.master_key_file or self._data_dir / master_key_file.FILE
            master_key_file.save(key_file, self._kit.master_keys)
        if self._kit is not None and self._kit.recovery_secret:
            self._replace(own_secret_path(config), self._kit.recovery_secret)
        if self._kit is not None:
            write_atomically(self._data_dir / RESTORED_FILE, " ".join(self._kit.contents()).encode())
        self._replace(self._data_dir / CONFIG, to_ini(config, omit=_from_variables()).encode())
        if self._cluster and config.secrets and not any(self._is_cluster_secret(it.reveal()) for it in config.secrets):
            self.has_secret = False
            self.remarks.append("Not recovered: the cluster secret. The node has another, which all members need.")
            if any(map(config.has_auto_https, config.http_addresses)):
                self.remarks.append("Its clients must now trust what `p2pfs-cli https ca` prints.")
        return config

    def _replace(self, path: Path, data: bytes) -> None:
        with disk_errors(f"cannot read {path}"):
            if path.exists() and (old := path.read_bytes()) != data:
                kept = next(it for n in itertools.count(1) if not (it := path.with_name(f"{path.name}.{n}")).exists())
                write_atomically(kept, old)
                self.remarks.append(f"The previous {path.name} is kept as {kept}.")
        write_atomically(path, data)

    def copy_to(self, path: Path) -> None:
        """Copy the written configuration, and keep the one that it replaces. Raises NoSpace, Refused."""
        with disk_errors(f"cannot read {self._data_dir / CONFIG}"):
            self._replace(path, (self._data_dir / CONFIG).read_bytes())

    def release_cluster(self) -> None:
        """Once the metadata is restored, let the node start with whichever secret it is then given."""
        if not self.has_secret:
            (self._data_dir / CLUSTER_FILE).unlink(missing_ok=True)

    @property
    def start_command(self) -> str:
        """The command that starts the node."""
        if self._was_in_data_dir and (self._cluster or (self._kit and self._kit.secrets)):
            return shlex.join(["p2pfs-node", "s3", f"--data={self._data_dir}"])
        return shlex.join(["p2pfs-node", "-c", str(self._data_dir / CONFIG)])


def _from_variables() -> list[str]:
    """Return the options that the environment sets, and must set at every start."""
    return [name for name in unsaved_options() if ALL_OPTIONS[name].variable in os.environ and name not in _FIXED]


def _secrets_in(path: Path) -> Iterator[str]:
    with contextlib.suppress(OSError, ValueError):
        lines = map(str.strip, path.read_text(encoding="utf-8-sig").splitlines())
        yield from (it for it in lines if it and not it.startswith("#"))
