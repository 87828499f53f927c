"""The table of all configuration options, with their types, defaults and help texts.

The parser, `--print-config`, conf/node.ini, docs/CONFIGURATION.md and the type checker all use these classes. A new
option needs one field here and the code that reads it; do not add one that nothing reads.

Durations are seconds (float) and sizes are bytes (int). An unset path is None, and any other unset string is "".
"""

import dataclasses
import os
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs.config import machine, value_types
from p2pfs.config.oidc import CONSOLE_RULES, ORIGIN, PROVIDERS, S3_RULES, Provider, Rule
from p2pfs.config.value_types import Kind, Secret
from p2pfs.config.webhooks import ALERT_WEBHOOKS, COMMAND, WEBHOOKS, Webhook

MEMORY_PER_S3_PROCESS = 512 * 1024**2
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
NAME_ALLOWED = "up to 63 letters, digits, dots, underscores and dashes"


class HostDefault(NamedTuple):
    """A machine-dependent default. `shown` is its placeholder in machine-independent output."""

    shown: str
    compute: Callable[[Mapping[str, str]], str]


def default_data_dir(environ: Mapping[str, str]) -> str:
    """Return the default data directory, following the XDG Base Directory Specification."""
    base = environ.get("XDG_DATA_HOME", "")
    # The specification requires ignoring a relative path.
    return os.path.join(base if os.path.isabs(base) else os.path.expanduser("~/.local/share"), "p2pfs")


def _host_name(environ: Mapping[str, str]) -> str:
    name = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:63]
    return name if re.fullmatch(NAME_PATTERN, name) else "node"


def _s3_processes(environ: Mapping[str, str]) -> str:
    return str(max(1, min(4, machine.core_count() // 4, machine.memory_bytes() // MEMORY_PER_S3_PROCESS)))


def _option[T](kind: Kind[T], default: str | HostDefault, help: str, reloadable: bool = False) -> T:
    def parse_default() -> T:
        return kind.parse(default if isinstance(default, str) else default.compute(os.environ))

    metadata = {"kind": kind, "default": default, "help": " ".join(help.split()), "reloadable": reloadable}
    return dataclasses.field(default_factory=parse_default, metadata=metadata)


@dataclass(frozen=True)
class NodeSection:
    """This node's identity, addresses, data directory and resource limits."""

    name: str = _option(
        value_types.word(NAME_ALLOWED, NAME_PATTERN), HostDefault("(the host's name)", _host_name),
        "The name shown in `peers` and in logs. It should be unique in the cluster.",
    )
    data_dir: Path = _option(
        value_types.PATH, HostDefault("$XDG_DATA_HOME/p2pfs, else ~/.local/share/p2pfs", default_data_dir),
        """The directory for blocks, catalog, identity and control socket. Only one node at a time may use it. By
        default the node can fill its disk.""",
    )
    id: str = _option(
        value_types.word("a node's id, as `peers` prints it, or empty", "([0-9A-Za-z._-]{1,128})?"), "",
        """The ID of the node that owns data_dir, written by `init` and `join`. The node refuses to start if its data is
        missing, as on an unmounted disk. Empty: use any node's data, or create a new node.""",
    )
    listen: str = _option(
        value_types.LISTEN, "127.0.0.1:4801",
        """The address for other nodes and remote clients. Anything but loopback needs a cluster secret or tls_cert,
        tls_key and tls_ca. 0.0.0.0 or [::] is every interface; then set `advertise` too.""",
    )
    advertise: str = _option(
        value_types.OPTIONAL_ADDRESS, "",
        """The address that other nodes connect to, if it differs from `listen`: behind a NAT or a forwarded port, or
        when listening on every interface. With `always_on = no`, the node then follows the machine's address.""",
    )
    control: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        "The Unix socket that p2pfs-cli on this machine uses. Empty: control.sock in data_dir. At most 107 bytes.",
    )
    control_mode: int = _option(
        value_types.MODE, "0600",
        "File mode of the control socket. Anyone who can open it can use the node. 0660 admits the socket's group.",
    )
    control_rights: str = _option(
        value_types.choice("read", "store", "admin"), "admin",
        """Control socket permissions for users other than root and the node's own. read: read data and cluster status;
        store: also add data; admin: everything, including removing others' data.""",
        reloadable=True,
    )
    zone: str = _option(
        value_types.word(NAME_ALLOWED + ", or empty", f"({NAME_PATTERN})?"), "",
        """This node's failure domain, such as a rack or a site. Replicas are spread over as many zones as possible.
        Empty: nodes at the same address form a zone. Set it on all nodes or on none.""",
    )
    always_on: str = _option(
        value_types.choice("yes", "no"), "yes",
        """no: this machine is often off. Such part-time members count as one zone, whatever `zone` says. They never
        vote, and all data can be read and written without them.""",
    )
    capacity: float = _option(
        value_types.number(0.01, 10000), "1.0",
        """This node's placement weight: 2.0 gets up to twice as much data as 1.0, but no block twice. The disk size in
        terabytes is a good value.""",
    )
    capacity_from: str = _option(
        value_types.choice("capacity", "disks"), "capacity",
        """What sets this node's weight. disks: the size of `[storage] disks` in terabytes, at most max_size. Adding,
        draining or forgetting a disk changes it; a missing disk does not. Without such disks, capacity applies. Give
        the other nodes their weights in terabytes too.""",
        reloadable=True,
    )
    buffers: int = _option(
        value_types.size("16MiB"), "64MiB",
        """Memory for blocks in flight. More allows more concurrent transfers; requests wait when it is exhausted.
        `[storage] disks` add more if the machine has memory to spare.""",
    )
    spool: int = _option(
        value_types.size("0"), "8GiB",
        """Space in data_dir for data that waits for slow clients, for the node and for each gateway. A slow transfer
        takes about 1 MiB. The files are encrypted. Each process takes at most half of what is free above
        reserve_free.""",
        reloadable=True,
    )
    # On two cores, 4, 8 and 16 threads perform alike; 3 are a tenth slower.
    disk_threads: int = _option(
        value_types.integer(1, 128), "8",
        """Threads that read, hash and write blocks. 8 suit two to four cores with an SSD; more help arrays of disks,
        and cost memory.""",
    )
    max_connections: int = _option(
        value_types.integer(8, 100_000), "512",
        """The limit on node and client connections together. It is raised to 15 per member if that is more: each member
        opens up to 7, or 15 if its latency is over 17 ms.""",
    )


@dataclass(frozen=True)
class ClusterSection:
    """Settings shared by all nodes, and peer discovery."""

    secret: Secret = _option(
        value_types.SECRET, "",
        """The shared secret that authenticates members. Anyone who knows it can read, store and remove everything.
        Prefer secret_file: with the secret in it, this file must be readable by its owner only.""",
        reloadable=True,
    )
    secret_file: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        """A file with the secret on its first line, readable by its owner only. Secrets on further lines are also
        accepted, for rotation (p2pfs-cli manual security).""",
        reloadable=True,
    )
    seeds: tuple[str, ...] = _option(
        value_types.ADDRESSES, "",
        """Nodes contacted to discover the cluster, until each has answered, and again while a member is dead. One
        reachable seed is enough. Empty on the first node.""",
        reloadable=True,
    )
    bootstrap_expect: int = _option(
        value_types.integer(1, 1000), "1",
        """How many members, itself included, a node must know before it creates the first bucket or access key. For
        nodes that start at once, set it to their number, so that they cannot form separate clusters.""",
        reloadable=True,
    )
    replicas: int = _option(
        value_types.integer(1, 16), "3",
        """The replication factor; `store --replicas` overrides it for one file. A cluster with fewer members keeps one
        replica on each, and the rest on their other disks. Use the same on all nodes.""",
        reloadable=True,
    )
    parity: str = _option(
        value_types.word("off, or K+M such as 4+2, with K from 2 to 8 and M from 1 to 3", r"off|[2-8]\+[1-3]"), "off",
        """The erasure code for new content, such as 4+2: every K blocks get M parity blocks, and survive the loss of
        any M disks. Small content gets M+1 replicas. It needs K+M disks (p2pfs-cli manual operations). Use the same on
        all nodes.""",
        reloadable=True,
    )
    write_quorum: int = _option(
        value_types.integer(1, 16), "2",
        """The minimum number of replicas on disk before a write is acknowledged, if failures prevent writing all of
        them. Acknowledged data survives the loss of write_quorum - 1 disks at once. If unset, it is 1 when `replicas`
        is 1.""",
        reloadable=True,
    )
    tombstone_life: float = _option(
        value_types.duration("1m", "3650d"), "90d",
        """How long the tombstone of a removed pin is kept. A node that was offline for longer discards its stale
        records so that removed pins do not return. Use the same on all nodes.""",
        reloadable=True,
    )
    tls_cert: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        """This node's certificate (PEM, followed by its chain), to use your own certificate authority instead of a
        secret. Requires tls_key and tls_ca.""",
        reloadable=True,
    )
    tls_key: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        "The certificate's private key (PEM, not encrypted), readable by its owner only.", reloadable=True,
    )
    tls_ca: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        """The CA certificates (PEM). Any certificate from this CA grants membership, except a client certificate, so
        use a dedicated CA.""",
        reloadable=True,
    )


@dataclass(frozen=True)
class StorageSection:
    """Chunking, hashing and disk usage."""

    hash: str = _option(
        value_types.choice("sha2-256", "blake3"), "sha2-256",
        """The hash function for new blocks. sha2-256 gives the same CIDs as other IPFS tools; blake3 is several times
        faster.""",
        reloadable=True,
    )
    chunker: str = _option(
        value_types.choice("fixed-1MiB", "fixed-256KiB", "fastcdc-1MiB", "fastcdc-256KiB"), "fixed-1MiB",
        """How new files are split into blocks. fixed-1MiB is the IPFS profile unixfs-v1-2025; fixed-256KiB matches
        older IPFS tools. The others are content-defined, so versions of a file share blocks even after insertions:
        p2pfs-cli manual using.""",
        reloadable=True,
    )
    disks: tuple[Path, ...] = _option(
        value_types.PATHS, "",
        """Directories for blocks, one on each disk. They must exist. data_dir then keeps only metadata, unless it is
        listed too. A node that has more replicas to keep than the cluster has nodes puts them on different disks.
        Empty: blocks are in data_dir.""",
        reloadable=True,
    )
    disk_timeout: float = _option(
        value_types.duration("100ms", "10m"), "4s",
        "How long a request waits for one of `disks` before it uses other replicas.",
        reloadable=True,
    )
    wake_at: str = _option(
        value_types.word("a local time such as 03:00, or empty", "(([01]?[0-9]|2[0-3]):[0-5][0-9])?"), "",
        """Lets `disks` sleep: an idle node checks and scrubs them only once a day, at this time
        (p2pfs-cli manual small). Empty: all day.""",
        reloadable=True,
    )
    max_size: int = _option(
        value_types.size("0"), "0",
        "The maximum total size of this node's blocks. 0: limited only by the disk and reserve_free.",
        reloadable=True,
    )
    reserve_free: int = _option(
        value_types.size("0"), "256MiB",
        "Disk space kept free for the catalog and other programs.",
        reloadable=True,
    )
    page_cache: str = _option(
        value_types.choice("reread", "always"), "reread",
        """When large blocks use the kernel's page cache. reread: from the second read on; otherwise direct I/O, which
        takes less CPU time. always: for Btrfs with compression, for slow disks whose new files are read immediately,
        and where transparent huge pages are off.""",
    )
    max_pins: int = _option(
        value_types.integer(1, 1_000_000_000), "2000000",
        """The maximum number of catalog records, pins and tombstones together; a million take 1.2 GB of disk. A full
        catalog rejects new pins but allows removals. Use the same on all nodes.""",
        reloadable=True,
    )
    gc_grace: float = _option(
        value_types.retention("365d"), "24h",
        """How long unreferenced blocks are kept after they were last stored and after their pin was removed. Until then
        `p2pfs-cli restore` can undo `rm`. To free space sooner, run `p2pfs-cli gc --empty-trash`.""",
        reloadable=True,
    )
    scrub_period: float = _option(
        value_types.duration("1m", "365d"), "30d",
        "Every block on this node's disk is read and hashed again within this time.",
        reloadable=True,
    )


@dataclass(frozen=True)
class RepairSection:
    """Failure detection, repair and anti-entropy."""

    probe_interval: float = _option(
        value_types.duration("50ms", "1m"), "500ms",
        """The time between probes, each of one member. A shorter one detects failures sooner but sends more packets.
        Use the same timings on all nodes.""",
    )
    probe_timeout: float = _option(
        value_types.duration("50ms", "1m"), "500ms",
        """After this timeout a member is probed indirectly, and then suspected. Set it above the round-trip time to the
        furthest node, and not above probe_interval.""",
    )
    suspicion_min: float = _option(
        value_types.duration("100ms", "1h"), "2200ms",
        """The minimum time before a suspected member is declared dead. It is longer in large clusters, and while few
        members confirm the suspicion.""",
    )
    out_after: float = _option(
        value_types.duration("1s", "365d"), "10m",
        """How long a member can be dead before its shards move to the next members by rank. Set it longer than a reboot
        takes, or every reboot moves data.""",
        reloadable=True,
    )
    part_time_out_after: float = _option(
        value_types.duration("1s", "365d"), "14d",
        "The same for members with `always_on = no`. Until then, their absence is no problem.",
        reloadable=True,
    )
    rate: int = _option(
        value_types.size("64KiB"), "64MiB",
        "This node's limit for repair and rebalancing while clients use the cluster, in bytes per second.",
        reloadable=True,
    )
    idle_rate: int = _option(
        value_types.size("0"), "0",
        "A higher limit for when they do not. 0: 1GiB if `rate` is 64MiB, and otherwise `rate`.",
        reloadable=True,
    )
    audit_interval: float = _option(
        value_types.duration("1s", "30d"), "1h",
        "How often the audit examines what has changed, and collects garbage. Events can trigger an audit sooner.",
        reloadable=True,
    )
    sync_interval: float = _option(
        value_types.duration("100ms", "1h"), "10s",
        """How often catalog anti-entropy runs with a random member, to find missed updates. New pins are sent
        immediately.""",
    )
    push_pull_interval: float = _option(
        value_types.duration("100ms", "1h"), "30s",
        "How often the whole member list is exchanged with a random member.",
    )


@dataclass(frozen=True)
class GatewaySection:
    """The HTTP gateway: console, IPFS gateway, API and metrics."""

    listen: str = _option(
        value_types.OPTIONAL_LISTEN, "127.0.0.1:4880",
        """The address of the HTTP gateway. Empty: disabled. Beyond loopback, set auto_https or tls_cert, because
        requests carry tokens.""",
        reloadable=True,
    )
    anonymous: str = _option(
        value_types.choice("none", "read"), "none",
        "Permissions without a token. none: health checks, and local metrics; read: also read all stored data.",
        reloadable=True,
    )
    key_login: str = _option(
        value_types.choice("on", "off"), "on",
        """Whether access keys can log in to the console. An admin key without any limit then administers the whole
        cluster.""",
        reloadable=True,
    )
    names: str = _option(
        value_types.host_names("files.example.org"), "",
        """Host names accepted for requests without a token, besides IP addresses and local network names. Other names
        are refused to prevent DNS rebinding. auto_https makes certificates for them.""",
        reloadable=True,
    )
    share_listen: str = _option(
        value_types.OPTIONAL_LISTEN, "",
        """An address that serves only share links, without login, API or metrics, such as 0.0.0.0:4883. Links then
        use it. Empty: disabled.""",
        reloadable=True,
    )
    share_url: str = _option(
        ORIGIN, "",
        """The start of share links, if visitors come through a proxy or a public name: https://share.example.org.
        Empty: the address of share_listen, or else of the gateway.""",
        reloadable=True,
    )
    auto_https: str = _option(
        value_types.choice("on", "off"), "off",
        """Whether these ports and those of [s3] serve other machines only by HTTPS, with certificates that the node
        makes and renews. setup, init and join turn it on. Clients must trust `p2pfs-cli https ca`.""",
        reloadable=True,
    )
    tls_cert: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        """A certificate (PEM, followed by its chain) that browsers accept. If set, these ports and those of [s3] serve
        only HTTPS, whatever auto_https says. Requires tls_key.""",
        reloadable=True,
    )
    tls_key: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        "The certificate's private key (PEM, not encrypted), readable by its owner only.", reloadable=True,
    )
    trusted_proxies: tuple[str, ...] = _option(
        value_types.NETWORKS, "",
        """The reverse proxies in front of these ports and those of [s3]. Only their X-Forwarded-For and
        X-Forwarded-Proto set aws:SourceIp and aws:SecureTransport for bucket policies. See
        p2pfs-cli manual security.""",
        reloadable=True,
    )


@dataclass(frozen=True)
class S3Section:
    """The S3 gateway. See p2pfs-cli manual s3."""

    listen: str = _option(
        value_types.OPTIONAL_LISTEN, "127.0.0.1:4881",
        "The address of the S3 gateway. Empty: disabled. To create an access key: p2pfs-cli s3 key new.",
        reloadable=True,
    )
    domains: str = _option(
        value_types.host_names("s3.example.org"), "",
        "Domains for virtual-hosted-style requests: BUCKET.s3.example.org. Path-style requests always work.",
        reloadable=True,
    )
    website_listen: str = _option(
        value_types.OPTIONAL_LISTEN, "",
        """The address that serves buckets as static websites, such as 127.0.0.1:4882. Empty: disabled. See
        p2pfs-cli manual websites.""",
        reloadable=True,
    )
    website_domains: str = _option(
        value_types.host_names("sites.example.net"), "localhost",
        """Domains for websites: BUCKET.sites.example.net. A bucket such as www.example.net is also served under its
        own name.""",
        reloadable=True,
    )
    master_key_file: Path | None = _option(
        value_types.OPTIONAL_PATH, "",
        """The file that this node writes the master keys of server-side encryption to. Its folder must exist, on a disk
        without blocks. Empty: master-keys in data_dir, from where the keys are moved once this is set.""",
    )
    webhooks: tuple[Webhook, ...] = _option(
        WEBHOOKS, "",
        """The targets that buckets may send events to (p2pfs-cli manual events). token_file holds a bearer token,
        readable by its owner only. `discard` as the URL deletes a target's events. Use the same on all nodes.""",
        reloadable=True,
    )
    webhook_backlog: int = _option(
        value_types.integer(1, 1_000_000), "100000",
        "The limit on undelivered events for each webhook. Further ones are dropped. Use the same on all nodes.",
        reloadable=True,
    )
    webhook_timeout: float = _option(
        value_types.duration("100ms", "5m"), "10s",
        "How long a webhook may take to accept one event before it is sent again.", reloadable=True,
    )
    processes: int = _option(
        value_types.integer(1, 16), HostDefault("(one for every four cores, from 1 to 4)", _s3_processes),
        """The processes that serve S3. Each can use one core for requests and more for their bytes, and has its own
        memory and spool. The default is at most one for each 512 MiB.""",
    )


@dataclass(frozen=True)
class OidcSection:
    """OpenID Connect, for logins and temporary S3 credentials (p2pfs-cli manual login). Use the same on all nodes."""

    providers: tuple[Provider, ...] = _option(
        PROVIDERS, "",
        """The trusted issuers of tokens. Further fields: client_id, secret_file, scopes, ca_file, jwks_file,
        groups_claim, name_claim.""",
        reloadable=True,
    )
    s3_rules: tuple[Rule, ...] = _option(
        S3_RULES, "", "Whose tokens AssumeRoleWithWebIdentity exchanges for the rights of which access key.",
        reloadable=True,
    )
    console_rules: tuple[Rule, ...] = _option(
        CONSOLE_RULES, "", "Who may log in to the console, and as what. The first rule that matches applies.",
        reloadable=True,
    )
    console_url: str = _option(
        ORIGIN, "", "The console's address in browsers, to which providers redirect. Empty: that of each request.",
        reloadable=True,
    )


@dataclass(frozen=True)
class AlertsSection:
    """Messages about the cluster's health. Use the same on all nodes: one of them sends. Test: p2pfs-cli test-alert."""

    webhooks: tuple[Webhook, ...] = _option(
        ALERT_WEBHOOKS, "",
        "Where alerts go: each URL after its format, which is ntfy, slack or json. Example: ntfy https://ntfy.sh/TOPIC",
        reloadable=True,
    )
    command: str = _option(
        COMMAND, "",
        """A command that gets each alert on standard input, and $ALERT_TITLE, $ALERT_VERDICT and $ALERT_EVENT. It runs
        with the node's rights, for at most 10 s, and again if it fails.""",
        reloadable=True,
    )
    delay: float = _option(
        value_types.duration("0s", "1d"), "2m",
        "How long a change must last to be reported. What the cluster mends by itself gets 15 times as long.",
        reloadable=True,
    )
    repeat: float = _option(
        value_types.duration("1s", "365d"), "24h", "The time between reminders while something is wrong.",
        reloadable=True,
    )


@dataclass(frozen=True)
class LogSection:
    """Logging to standard error, and the access log."""

    level: str = _option(
        value_types.choice("debug", "info", "warning", "error", warn="warning", err="error"), "info",
        "The minimum severity that is logged.",
        reloadable=True,
    )
    format: str = _option(
        value_types.choice("text", "json"), "text",
        "text for people and the journal, json for programs: one object per line.",
        reloadable=True,
    )
    access: str = _option(
        value_types.OUTPUT, "",
        """The access log, with a JSON line for each S3 and HTTP request: a file, or - for standard output. Empty: off.
        See p2pfs-cli manual monitoring.""",
        reloadable=True,
    )


@dataclass(frozen=True)
class Config:
    """All options of a node, typed and immutable: `config.node.listen`. Created by `p2pfs.config.load`."""

    node: NodeSection = dataclasses.field(default_factory=NodeSection)
    cluster: ClusterSection = dataclasses.field(default_factory=ClusterSection)
    storage: StorageSection = dataclasses.field(default_factory=StorageSection)
    repair: RepairSection = dataclasses.field(default_factory=RepairSection)
    gateway: GatewaySection = dataclasses.field(default_factory=GatewaySection)
    s3: S3Section = dataclasses.field(default_factory=S3Section)
    oidc: OidcSection = dataclasses.field(default_factory=OidcSection)
    alerts: AlertsSection = dataclasses.field(default_factory=AlertsSection)
    log: LogSection = dataclasses.field(default_factory=LogSection)
    secrets: tuple[Secret, ...] = ()
    """The accepted cluster secrets from `secret` or `secret_file`, if any. This node uses the first."""
    webhook_tokens: tuple[tuple[Webhook, Secret], ...] = ()
    """The content of each webhook's `token_file`."""
    disks_file: Path | None = dataclasses.field(default=None, compare=False)
    """The file in which `[storage] disks` can be changed. None if `-o` or the environment overrides it."""

    @property
    def control_path(self) -> Path:
        """The control socket's path: `node.control`, or control.sock in the data directory."""
        return self.node.control or self.node.data_dir / "control.sock"

    @property
    def http_addresses(self) -> list[str]:
        """Where the node listens for the console, S3, share links and websites."""
        addresses = self.gateway.listen, self.s3.listen, self.gateway.share_listen, self.s3.website_listen
        return [it for it in addresses if it]

    def has_auto_https(self, address: str) -> bool:
        """Return whether a gateway at this address serves certificates that the node makes."""
        is_wanted = self.gateway.auto_https == "on" and self.gateway.tls_cert is None
        return is_wanted and bool(address) and not value_types.is_loopback(address)

    def scheme(self, address: str) -> str:
        """Return `https` or `http`, for a gateway at this address."""
        return "https" if self.gateway.tls_cert or self.has_auto_https(address) else "http"

    def token_of(self, webhook: Webhook) -> str:
        """Return the content of a webhook's `token_file`, or an empty string."""
        return dict(self.webhook_tokens).get(webhook, Secret("")).reveal()

    def value(self, option: Option) -> Any:
        """Return the value of an option in `ROWS`."""
        return getattr(getattr(self, option.section), option.key)


@dataclass(frozen=True)
class Option:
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
        return self.kind is value_types.SECRET

    def default_text(self, environ: Mapping[str, str]) -> str:
        """Return the default as it would be written in a file."""
        return self.default if isinstance(self.default, str) else self.default.compute(environ)


SECTIONS: dict[str, type[Any]] = {
    "node": NodeSection, "cluster": ClusterSection, "storage": StorageSection, "repair": RepairSection,
    "gateway": GatewaySection, "s3": S3Section, "oidc": OidcSection, "alerts": AlertsSection, "log": LogSection,
}

ALL_OPTIONS: dict[str, Option] = {
    option.name: option
    for section, cls in SECTIONS.items()
    for option in (Option(section, field.name, **field.metadata) for field in dataclasses.fields(cls))
}
"""Every option by `section.key`, in the order in which they are printed."""

WEBHOOK_OPTIONS = ("s3.webhooks", "alerts.webhooks")
PRIVATE_OPTIONS = (*WEBHOOK_OPTIONS, "alerts.command")
"""Options that may contain a secret. They are in a recovery kit, but not on the disks."""

CLUSTER_WIDE = (
    "cluster.replicas", "cluster.write_quorum", "cluster.tombstone_life", "storage.hash", "storage.chunker",
    "storage.gc_grace", "repair.probe_interval", "repair.probe_timeout", "repair.suspicion_min", "cluster.parity",
)
"""Options that should be equal on all nodes of a cluster. A joining node copies them."""
