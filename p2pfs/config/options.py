"""The table of all configuration options, with their types, defaults and help texts.

The parser, `--print-config`, conf/node.ini, docs/CONFIGURATION.md and the type checker all use these classes. A new
option needs one field here and the code that reads it; do not add one that nothing reads.

Durations are seconds (float) and sizes are bytes (int). An unset path is None, and any other unset string is "".
"""

from __future__ import annotations

import dataclasses
import os
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from p2pfs.config import kinds
from p2pfs.config.kinds import Kind, Secret

T = TypeVar("T")
NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
NAME_ALLOWED = "up to 63 letters, digits, dots, underscores and dashes"


class HostDefault(NamedTuple):
    """A default that depends on the machine: `shown` stands for it in what is printed for all machines."""

    shown: str
    compute: Callable[[Mapping[str, str]], str]


def default_data_dir(environ: Mapping[str, str]) -> str:
    """Return the default data directory, following the XDG Base Directory Specification."""
    base = environ.get("XDG_DATA_HOME", "")
    # The specification requires ignoring a relative path.
    return os.path.join(base if os.path.isabs(base) else os.path.expanduser("~/.local/share"), "p2pfs")


def _host_name(environ: Mapping[str, str]) -> str:
    name = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:63]
    return name if re.fullmatch(NAME, name) else "node"


def _option(kind: Kind[T], default: str | HostDefault, help: str, reloadable: bool = False) -> T:
    def parse_default() -> T:
        return kind.parse(default if isinstance(default, str) else default.compute(os.environ))

    metadata = {"kind": kind, "default": default, "help": " ".join(help.split()), "reloadable": reloadable}
    return dataclasses.field(default_factory=parse_default, metadata=metadata)


@dataclass(frozen=True)
class Node:
    """This node: what it is called, where it keeps its data and what it may use."""

    name: str = _option(
        kinds.word(NAME_ALLOWED, NAME), HostDefault("(the host's name)", _host_name),
        "What people call this node, in `peers` and in logs. It should differ from the other nodes' names.",
    )
    data_dir: Path = _option(
        kinds.PATH, HostDefault("$XDG_DATA_HOME/p2pfs, else ~/.local/share/p2pfs", default_data_dir),
        """The directory that holds blocks, catalog, identity and control socket. One node at a time may use it, and
        fills the disk that it is on.""",
    )
    id: str = _option(
        kinds.word("a node's id, as `peers` prints it, or empty", "([0-9A-Za-z._-]{1,128})?"), "",
        """The node whose data is in data_dir; `init` and `join` write it down. Where its data is not found, because the
        disk is not mounted, say, the node does not start. Empty: any node's, or a new one's.""",
    )
    listen: str = _option(
        kinds.LISTEN, "127.0.0.1:4801",
        """Where other nodes and remote clients connect to. Anything but loopback needs a cluster secret or tls_cert,
        tls_key and tls_ca. 0.0.0.0 or [::] is every interface; then set `advertise` too.""",
    )
    advertise: str = _option(
        kinds.OPTIONAL_ADDRESS, "",
        """Where the others reach this node, if that is not the listen address: behind a NAT or a forwarded port, or
        when it listens on every interface.""",
    )
    control: Path | None = _option(
        kinds.OPTIONAL_PATH, "",
        "The Unix socket that p2pfs-cli on this machine uses. Empty: control.sock in data_dir. At most 107 bytes.",
    )
    control_mode: int = _option(
        kinds.MODE, "0600",
        "File mode of the control socket: who may open it may use the node. 0660 lets the socket's group in.",
    )
    control_rights: str = _option(
        kinds.choice("read", "store", "admin"), "admin",
        """What others than the node's own user and root may do at the control socket. read: see what is stored, and how
        the cluster is; store: add to it, too; admin: everything, removing what others stored among it.""",
        reloadable=True,
    )
    zone: str = _option(
        kinds.word(NAME_ALLOWED + ", or empty", f"({NAME})?"), "",
        """What fails together with this node: a rack, a room, a site. Copies go to as many different zones as there
        are. Empty: all nodes at the same address. Name it on all nodes or on none.""",
    )
    capacity: float = _option(
        kinds.number(0.01, 10000), "1.0",
        """This node's share of the data: one with 2.0 gets up to twice as much as one with 1.0, but no block twice.
        Terabytes of disk make a good number.""",
    )
    buffers: int = _option(
        kinds.size("16MiB"), "64MiB",
        """Memory for blocks in flight. More lets more transfers run at once; requests wait when it is used up. The
        process needs about 60 MiB beside it.""",
    )
    # On two cores, 4, 8 and 16 threads perform alike; 3 are a tenth slower.
    disk_threads: int = _option(
        kinds.integer(1, 128), "8",
        """Threads that read, hash and write blocks. 8 suit two to four cores with an SSD; more help arrays of disks,
        and cost memory.""",
    )
    max_connections: int = _option(
        kinds.integer(8, 100_000), "512",
        """Connections of nodes and clients together; one more is refused. It is 15 for each member where that is more:
        each keeps up to 7, up to 15 if it is over 17 ms away.""",
    )


@dataclass(frozen=True)
class Cluster:
    """What all nodes of one cluster have in common, and how this node finds the others."""

    secret: Secret = _option(
        kinds.SECRET, "",
        """What makes nodes members of one cluster: who knows it can read, store and remove everything. All nodes have
        the same one. Better in secret_file: with the secret in it, this file must be readable by its owner only.""",
        reloadable=True,
    )
    secret_file: Path | None = _option(
        kinds.OPTIONAL_PATH, "",
        """File with the secret in its first line, readable by its owner only. Further lines are other secrets that are
        accepted too, while you replace it (docs/SECURITY.md).""",
        reloadable=True,
    )
    seeds: tuple[str, ...] = _option(
        kinds.ADDRESSES, "",
        """Nodes to ask for the others, at the start and while somebody is away. One that answers is enough. Empty on
        the first node.""",
        reloadable=True,
    )
    replicas: int = _option(
        kinds.integer(1, 16), "3",
        """Copies of every block, on as many nodes; `store --replicas` overrides it for one file. A cluster with fewer
        members keeps as many copies as it has members. Use the same on all nodes.""",
        reloadable=True,
    )
    write_quorum: int = _option(
        kinds.integer(1, 16), "2",
        """The fewest copies on disk with which a store is acknowledged. It tries for all `replicas`, and settles for
        this many when nodes fail. What is acknowledged survives the loss of one disk less than this at once. Not set,
        it is 1 where `replicas` is.""",
        reloadable=True,
    )
    tombstone_life: float = _option(
        kinds.duration("1m", "3650d"), "90d",
        """How long it is remembered that a pin was removed. A node that was away for longer gives up what it knew
        instead of bringing removed pins back. Use the same on all nodes.""",
        reloadable=True,
    )
    tls_cert: Path | None = _option(
        kinds.OPTIONAL_PATH, "",
        """With a certificate authority of your own instead of a secret: this node's certificate (PEM, its chain after
        it). Goes with tls_key and tls_ca.""",
        reloadable=True,
    )
    tls_key: Path | None = _option(
        kinds.OPTIONAL_PATH, "", "The certificate's private key (PEM, not encrypted), readable by its owner only.",
        reloadable=True,
    )
    tls_ca: Path | None = _option(
        kinds.OPTIONAL_PATH, "",
        """The authority's certificates (PEM). Who has one from it is a member, unless it is a client's: use an
        authority that serves nothing else.""",
        reloadable=True,
    )


@dataclass(frozen=True)
class Storage:
    """How files become blocks, and how much of the disk may be used."""

    hash: str = _option(
        kinds.choice("sha2-256", "blake3"), "sha2-256",
        """What new blocks are named by. sha2-256 gives the CIDs that other IPFS tools give; blake3 is several times
        faster.""",
        reloadable=True,
    )
    chunker: str = _option(
        kinds.choice("fixed-1MiB", "fixed-256KiB", "fastcdc-1MiB", "fastcdc-256KiB"), "fixed-1MiB",
        """How new files are cut into blocks. fixed-1MiB is the IPFS profile unixfs-v1-2025, fixed-256KiB what older
        IPFS tools do. The others cut by content, so that versions of a file share blocks though something was inserted:
        docs/DEDUPLICATION.md.""",
        reloadable=True,
    )
    max_size: int = _option(
        kinds.size("0"), "0",
        "Bytes of blocks that this node keeps at most. 0: no limit but the disk and reserve_free.",
        reloadable=True,
    )
    reserve_free: int = _option(
        kinds.size("0"), "256MiB",
        "Bytes of the disk that blocks leave free for others and for the catalog.",
        reloadable=True,
    )
    page_cache: str = _option(
        kinds.choice("reread", "always"), "reread",
        """When large blocks go through the kernel's page cache. reread: once somebody reads them for the second time,
        else by direct I/O, which takes less CPU time. always: for Btrfs with compression, for slow disks whose new
        files are read at once, and where transparent huge pages are off.""",
    )
    max_pins: int = _option(
        kinds.integer(1, 1_000_000_000), "2000000",
        """Records in the catalog at most, pins and what is remembered of removed ones: 1.2 GB of disk for a million. A
        full catalog takes no new pins; removing goes on. The same on all nodes.""",
        reloadable=True,
    )
    gc_grace: float = _option(
        kinds.duration("0s", "365d"), "24h",
        """Blocks that no pin wants are kept for so long after they were last stored, and after the pin was removed:
        until then `p2pfs-cli restore` can undo `rm`.""",
        reloadable=True,
    )
    scrub_period: float = _option(
        kinds.duration("1m", "365d"), "30d",
        "Every block on this node's disk is read and hashed again within this time.",
        reloadable=True,
    )


@dataclass(frozen=True)
class Repair:
    """How soon a lost node is noticed, and how often nodes compare what they know."""

    probe_interval: float = _option(
        kinds.duration("50ms", "1m"), "500ms",
        """One other member is probed this often. Shorter finds a dead one sooner and costs more packets; use the same
        timings on all nodes.""",
    )
    probe_timeout: float = _option(
        kinds.duration("50ms", "1m"), "500ms",
        """A member that does not answer a probe for so long is probed through others, and then suspected. Above the
        round trip to the furthest node, and not above probe_interval.""",
    )
    suspicion_min: float = _option(
        kinds.duration("100ms", "1h"), "2200ms",
        """A suspected member has at least so long to refute before it counts as dead; longer in large clusters, and
        while few others suspect it.""",
    )
    out_after: float = _option(
        kinds.duration("1s", "365d"), "10m",
        """A member that is dead for so long loses its shards to the next ones in rank. Longer than a reboot, or every
        reboot moves data.""",
        reloadable=True,
    )
    rate: int = _option(
        kinds.size("64KiB"), "64MiB",
        "Bytes a second that this node fetches at most to repair and to take over shards.",
        reloadable=True,
    )
    audit_interval: float = _option(
        kinds.duration("1s", "30d"), "1h",
        "How often the whole catalog is compared with this node's disk, unless something calls for it sooner.",
        reloadable=True,
    )
    sync_interval: float = _option(
        kinds.duration("100ms", "1h"), "10s",
        """How often the catalog is compared with a random member's, to find what was missed; new pins are sent at
        once.""",
    )
    push_pull_interval: float = _option(
        kinds.duration("100ms", "1h"), "30s",
        "How often the whole member list is exchanged with a random member.",
    )


@dataclass(frozen=True)
class Gateway:
    """The HTTP door of this node: dashboard, IPFS gateway, API and metrics, for browsers, curl and Prometheus."""

    listen: str = _option(
        kinds.OPTIONAL_LISTEN, "127.0.0.1:4880",
        """Where browsers and programs connect by HTTP. Empty: nowhere. Beyond loopback a certificate is wise: tokens
        travel with each request.""",
        reloadable=True,
    )
    anonymous: str = _option(
        kinds.choice("none", "read"), "none",
        """What those may do who come without a token. none: ask whether the node is well, and for its metrics; read:
        see all that is stored, too.""",
        reloadable=True,
    )
    names: str = _option(
        kinds.word("names such as files.example.org, with a space between two; or empty", "([a-z0-9. -]+)?"), "",
        """What people call this door besides addresses and names of the local network. Only who comes without a token
        needs it: any other name may be that of a page that points here to read along.""",
        reloadable=True,
    )
    tls_cert: Path | None = _option(
        kinds.OPTIONAL_PATH, "",
        """With it the door speaks HTTPS only: a certificate (PEM, its chain after it) that browsers accept. Goes with
        tls_key.""",
        reloadable=True,
    )
    tls_key: Path | None = _option(
        kinds.OPTIONAL_PATH, "", "The certificate's private key (PEM, not encrypted), readable by its owner only.",
        reloadable=True,
    )
    trusted_proxies: tuple[str, ...] = _option(
        kinds.NETWORKS, "",
        """The reverse proxies in front of this port and of [s3] listen. Only their X-Forwarded-For and
        X-Forwarded-Proto set aws:SourceIp and aws:SecureTransport for bucket policies. docs/PROXY.md""",
        reloadable=True,
    )


@dataclass(frozen=True)
class S3:
    """The S3 door of this node, for programs that keep their files in buckets. docs/S3.md"""

    listen: str = _option(
        kinds.OPTIONAL_LISTEN, "127.0.0.1:4881",
        """Where S3 clients connect; HTTPS if [gateway] has a certificate. Empty: nowhere. Nobody gets in without an
        access key: p2pfs-cli s3 key new.""",
        reloadable=True,
    )
    domains: str = _option(
        kinds.word("names such as s3.example.org, with a space between two; or empty", "([a-z0-9. -]+)?"), "",
        "Names below which a bucket is a host: BUCKET.s3.example.org. Every bucket is at its path, too.",
        reloadable=True,
    )


@dataclass(frozen=True)
class Log:
    """What the node says on standard error."""

    level: str = _option(
        kinds.choice("debug", "info", "warning", "error", warn="warning", err="error"), "info",
        "The least important messages that are written.",
        reloadable=True,
    )
    format: str = _option(
        kinds.choice("text", "json"), "text",
        "text for people and the journal, json for programs: one object per line.",
        reloadable=True,
    )


@dataclass(frozen=True)
class Config:
    """All options of a node, typed: `config.node.listen`. Made by `p2pfs.config.load`, changed by none."""

    node: Node = dataclasses.field(default_factory=Node)
    cluster: Cluster = dataclasses.field(default_factory=Cluster)
    storage: Storage = dataclasses.field(default_factory=Storage)
    repair: Repair = dataclasses.field(default_factory=Repair)
    gateway: Gateway = dataclasses.field(default_factory=Gateway)
    s3: S3 = dataclasses.field(default_factory=S3)
    log: Log = dataclasses.field(default_factory=Log)
    secrets: tuple[Secret, ...] = ()
    """The accepted cluster secrets from `secret` or `secret_file`, if any. This node uses the first."""

    @property
    def control_path(self) -> Path:
        """The control socket's path: `node.control`, or control.sock in the data directory."""
        return self.node.control or self.node.data_dir / "control.sock"

    def value(self, row: Row) -> Any:
        """Return the value of an option in `ROWS`."""
        return getattr(getattr(self, row.section), row.key)


@dataclass(frozen=True)
class Row:
    """One option, as the parser and the printers see it."""

    section: str
    key: str
    kind: Kind[Any]
    default: str | HostDefault
    help: str
    reloadable: bool

    @property
    def name(self) -> str:
        """`section.key`, as in `-o`."""
        return f"{self.section}.{self.key}"

    @property
    def variable(self) -> str:
        """The environment variable that overrides it."""
        return f"P2PFS_{self.section}_{self.key}".upper()

    @property
    def is_secret(self) -> bool:
        """Whether the value must be hidden from messages."""
        return self.kind is kinds.SECRET

    def default_text(self, environ: Mapping[str, str]) -> str:
        """Return the default as it would be written in a file."""
        return self.default if isinstance(self.default, str) else self.default.compute(environ)


SECTIONS: dict[str, type[Any]] = {
    "node": Node, "cluster": Cluster, "storage": Storage, "repair": Repair, "gateway": Gateway,
    "s3": S3, "log": Log,
}

ROWS: dict[str, Row] = {
    row.name: row
    for section, cls in SECTIONS.items()
    for row in (Row(section, field.name, **field.metadata) for field in dataclasses.fields(cls))
}
"""Every option by `section.key`, in the order in which they are printed."""

SHARED = (
    "cluster.replicas", "cluster.write_quorum", "cluster.tombstone_life", "storage.hash", "storage.chunker",
    "storage.gc_grace", "repair.probe_interval", "repair.probe_timeout", "repair.suspicion_min",
)
"""Options that should be equal on all nodes of a cluster. A joining node copies them."""
