"""The `p2pfs-node` command: reads the configuration, runs one node and handles signals.

`bin/p2pfs-node` patches the standard library for gevent before it imports this module. The interpreter's switch
interval is left unchanged, because values from 0.5 to 20 ms make no difference.
"""

import contextlib
import errno
import faulthandler
import functools
import gc
import io
import logging
import os
import random
import re
import resource
import signal
import sys
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import urlsplit
lazy import sqlite3

import docopt

from p2pfs import errors, green
from p2pfs.access import https_trust
from p2pfs.base import buffer_reuse, ini, linux, logs, out_of_memory, terminal
from p2pfs.base.systemd import Notifier
from p2pfs.config import Config, absent_disks, load, merge_reloadable, new_secret, override_warnings, to_ini
from p2pfs.config.loading import PROVISION_VARIABLES
from p2pfs.config.value_types import is_wildcard
from p2pfs.protocol.invitation import MAX_TEXT
from p2pfs.version import VERSION
lazy from p2pfs.node.node import Node
lazy from p2pfs.setup import minio_variables, s3_quickstart
lazy from p2pfs.setup.accept import accept
lazy from p2pfs.setup.init import init
lazy from p2pfs.setup.join import join
lazy from p2pfs.setup.one_machine import setup
lazy from p2pfs.setup.restore import RestoreRequest, restore, restore_machine
lazy from p2pfs.setup.system_service import install

log = logging.getLogger(__name__)

GRACE_S = 10.0
"""How long in-flight requests may continue after SIGTERM."""
STOP_TIMEOUT_S = 15.0
"""How long the rest of the shutdown may take before the process exits anyway."""
PROVISION_RETRY_S = (0.5, 2.0)
"""The range of the pause. It is random because two nodes that create the ledger at the same moment both fail."""
PROVISION_RETRY_ERRORS = (
    errors.TooFewNodes, errors.Unreachable, errors.DeadlinePassed, errors.Refused, errors.NotFound, errors.NoSpace,
)
"""The other members may still be starting, or be creating or replacing the same key; and space may be freed."""

PART_TIME_NICENESS = 10

USAGE = """\
p2pfs-node: run one node of a p2pfs cluster on this machine, in the foreground.

Usage:
  p2pfs-node -c FILE [-o OPTION]... [--check-config]
  p2pfs-node [-c FILE] [-o OPTION]... --print-config
  p2pfs-node --new-secret
  p2pfs-node setup [--parity=CODE | --replicas=N] [--host=ADDR] [--yes | --dry-run] [-o OPTION]... DISK...
  p2pfs-node init [-c FILE] [--listen=ADDR] [--yes] [-o OPTION]...
  p2pfs-node join [-c FILE] [--listen=ADDR] [--part-time] [--yes] [-o OPTION]... [--] [TOKEN]
  p2pfs-node s3 --data=DIR [--listen=ADDR] [-o OPTION]...
  p2pfs-node restore [--data=DIR] [--kit=FILE] [--passphrase-file=FILE] [--host=ADDR] [--listen=ADDR] [--yes]
      [-o OPTION]... [DISK...]
  p2pfs-node restore -c FILE [--yes] [-o OPTION]...
  p2pfs-node accept [--clock] [--yes] [--node=SOCKET]
  p2pfs-node install [--user] [--dry-run] [--remove]
  p2pfs-node (-h | --help)
  p2pfs-node --version

  setup  make this machine a server with these disks, from the redundancy to the S3 key; see setup --help
  init   create the secret, identity and configuration of a cluster's first node; proposes to serve S3 and share
         links with HTTPS, and prints what to do next. For plain HTTP, give -o gateway.auto_https=off
  join   add a node to an existing cluster. It reads the token of `p2pfs-cli invite` from the terminal or standard
         input; as TOKEN, all users of the machine would see it (ps). It proposes to open the ports that the
         inviting node has, with HTTPS, and prints what to do next
  s3     start the node in DIR, and create it first if there is none; prints endpoint, access key and secret for S3
         clients (p2pfs-cli manual s3). Variables can set them: P2PFS_S3_ACCESS_KEY, P2PFS_S3_SECRET_KEY (or MinIO's
         MINIO_ROOT_USER, MINIO_ROOT_PASSWORD), and P2PFS_S3_BUCKETS, a comma-separated list of buckets to create.
         P2PFS_S3_APPLY names a file for `p2pfs-cli apply`. For MinIO's others: p2pfs-cli manual migration
  restore  bring a node back from its DISKs, after the loss of its system disk or data_dir: asks for the recovery
         kit, corrects owners, writes the configuration, starts the service, and offers accept. With --data or -c,
         it asks and starts only on a terminal or with --yes, and otherwise prints what to do next
  accept  confirm that a running node's restored or damaged metadata is all that there is, so that it frees space
         again: lists the consequences and asks. It refuses while a disk or member is absent
  install  install the service, man pages and shell completion; see install --help

Options:
  -c FILE --config=FILE    configuration file (INI); --print-config prints one that explains every option. init and
                           join write it, and the secret beside it; without -c it is node.ini in the working directory
  -o OPTION                section.key=value: override one option; may be repeated. init and join save it
  --listen=ADDR            HOST:PORT where other nodes reach this one, as -o node.listen=ADDR. Without it, init takes
                           127.0.0.1:4801, and join port 4801 of the address that this machine has towards the other
  --part-time              this machine is often off, as -o node.always_on=no: reads and writes go on without it
  --data=DIR               directory of the node: its data, node.ini and secret
  --kit=FILE               what `p2pfs-cli recovery-kit` wrote; without it, the secret and the master keys stay lost
  --passphrase-file=FILE   file with the kit's passphrase; defaults to $P2PFS_PASSPHRASE, then to a prompt
  --host=ADDR              this machine's address in your network; restore needs it only if it has changed
  --yes                    ask nothing, and agree to what is proposed
  --clock                  confirm the date instead, which a single node distrusts after days without power
  --node=SOCKET            the node's control socket; the default is the same as for p2pfs-cli
  --check-config           read and check the configuration, start nothing
  --print-config           print every option with its meaning and its value, as a file for -c
  --new-secret             print a new cluster secret
  --user                   install in your home directory; the default is system-wide, which needs root
  --dry-run                show what setup or install would do, and change nothing
  --remove                 remove the installed files; configuration and data stay
  -h --help                this text; after a verb, what that one does
  --version                the version

One machine, as a service:
  sudo p2pfs-node setup /mnt/a /mnt/b /mnt/c /mnt/d

After the loss of its system disk:
  sudo p2pfs-node restore /mnt/a /mnt/b /mnt/c /mnt/d

One node, for a try:
  p2pfs-node --print-config > node.ini && p2pfs-node -c node.ini
  p2pfs-cli store ~/photos                                               in another terminal

Several machines:
  p2pfs-node init --listen=10.0.0.1:4801 && p2pfs-node -c node.ini       on the first one
  p2pfs-cli invite                                                       there; prints a token
  p2pfs-node join && p2pfs-node -c node.ini                              on each of the others; asks for it

Each option is taken from the first of these that sets it: -o, the environment (P2PFS_NODE_DATA_DIR for
node.data_dir), the file, the default. A secret in -o is visible to all users of the machine (ps): use
cluster.secret_file.

Signals:
  SIGTERM, SIGINT   finish the requests in flight, for 10 s at most, and stop; a second one: stop at once
  SIGHUP            read the configuration again; what needs a restart is logged
  SIGUSR1           log what every greenlet is doing

Exit codes: 0 stopped as asked, 1 failed, 2 usage or configuration, 6 no space, 7 the inviting node is unreachable, or
the node's disk, address or name is not available yet, 9 refused (data directory of another cluster or in
use, a node that exists already, an invitation that is no longer valid); messages and log lines go to standard error.
"""


VERBS = ("init", "join", "s3", "restore", "accept")
"""The subcommands whose help is a part of USAGE. `setup` and `install` have their own."""
_FLAG = re.compile("--?[a-z-]+")

MIN_SQLITE = (3, 34)
"""The version in RHEL 9."""
TARGET_OPEN_FILES = 65536
RESERVED_FDS = 400
"""Descriptors needed besides connections when the limit is low: for blocks in transit and files passed by clients."""


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    words = sys.argv[1:] if argv is None else argv
    verb = next(iter(words), "")
    try:
        if verb in VERBS and {"-h", "--help"} & set(words[1:words.index("--") if "--" in words else None]):
            _write_stdout(_help_page(verb), needs_reader=False)
        elif verb in ("install", "setup"):
            _change_system(verb, words[1:])
        else:
            os.umask(0o077)
            _open_standard_fds()
            ini.trim_variable_names(os.environ)
            if arguments := _parse(words):
                _command(arguments)
    except errors.P2pfsError as error:
        print(logs.mark_as_error(f"p2pfs-node: error: {terminal.message(str(error))}"), file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        return errors.Interrupted.exit_code
    return 0


def _help_page(verb: str) -> str:
    """Extract one subcommand's help from the usage text: its synopsis, description, options and examples."""
    lines = re.findall(rf"^  (?:sudo )?p2pfs-node {verb} .*(?:\n      \S.*)?", USAGE, re.MULTILINE)
    forms = 2 if verb == "restore" else 1
    synopsis, examples = "\n".join(lines[:forms]), lines[forms:]
    description = re.search(rf"^  {verb} .*\n(?:    .*\n)*", USAGE, re.MULTILINE)
    options = re.findall(r"^  -.*\n(?:     .*\n)*", USAGE, re.MULTILINE)
    flags = set(_FLAG.findall(synopsis))
    verb_options = [text for text in options if flags & set(_FLAG.findall(text.split("  ")[1]))]
    parts = [
        "Usage:\n" + synopsis,
        description[0].rstrip() if description else "",
        "Options:\n" + "".join(verb_options).rstrip(),
    ]
    return "\n\n".join([*parts, *(["Examples:\n" + "\n".join(examples)] if examples else [])]) + "\n"


def _change_system(verb: str, words: list[str]) -> None:
    for line in (install if verb == "install" else setup)(words):
        _write_stdout(f"{line}\n", needs_reader=False)  # `| head` must not leave the work half done


def _parse(words: list[str]) -> dict[str, Any] | None:
    """Return the arguments, or None after --help or --version. Raises UsageError."""
    try:
        with contextlib.redirect_stdout(captured := io.StringIO()):
            return docopt.docopt(USAGE, words, version=f"p2pfs-node {VERSION}")
    except docopt.DocoptExit as error:
        # Print only the usage: the rest of docopt's message quotes arguments, which may contain a secret.
        raise errors.UsageError(f"invalid arguments\n{error.usage.strip()}\nTry p2pfs-node --help.") from None
    except SystemExit:
        _write_stdout(captured.getvalue())
        return None


def _command(arguments: dict[str, Any]) -> None:
    path, overrides = arguments["--config"], arguments["-o"]
    if arguments["--listen"] is not None:
        overrides = [*overrides, f"node.listen={arguments['--listen']}"]
    if arguments["--part-time"]:
        overrides = [*overrides, "node.always_on=no"]
    if arguments["restore"] or arguments["--check-config"] or arguments["--print-config"]:
        for name in PROVISION_VARIABLES:  # a container has them for every command, and these start no node
            os.environ.pop(name, None)
    if arguments["setup"] or arguments["install"]:
        raise errors.UsageError("setup and install come before their options")
    if arguments["s3"]:
        _run_for_s3(arguments["--data"], overrides)
    elif arguments["init"]:
        _write_lines(init(path or "node.ini", overrides, arguments["--yes"]))
    elif arguments["join"]:
        if (token := arguments["TOKEN"]) in (None, "-"):
            token = terminal.ask_secret("The token of `p2pfs-cli invite` (not shown): ", MAX_TEXT)
        _write_lines(join(token, path or "node.ini", overrides, is_confirmed=arguments["--yes"]))
    elif arguments["restore"]:
        request = RestoreRequest(
            arguments["--data"], arguments["DISK"], arguments["--kit"], arguments["--passphrase-file"], overrides,
            arguments["--host"], arguments["--yes"],
        )
        _write_lines(restore_machine(request) if path is None else restore(path, overrides, arguments["--yes"]))
    elif arguments["accept"]:
        _write_lines(accept(arguments["--node"], arguments["--clock"], arguments["--yes"]))
    elif arguments["--new-secret"]:
        _write_stdout(new_secret() + "\n")
        print(
            "Save it where only the node's user can read it, the same on every node:\n"
            "  (umask 077; p2pfs-node --new-secret > secret)    and set cluster.secret_file",
            file=sys.stderr,
        )
    elif arguments["--print-config"]:
        # Without a file or overrides, print the machine-independent defaults. This output is conf/node.ini.
        is_default = path is None and not overrides
        _write_stdout(to_ini(None if is_default else load(path, overrides)))
    elif arguments["--check-config"]:
        _check_config(path, overrides)
    else:
        _run(path, overrides)


def _check_config(path: str, overrides: list[str]) -> None:
    """An absent disk is no error: the service runs this before each reload, which must work while a disk is out."""
    config = load(path, overrides)
    absent = absent_disks(config)
    for line in (*override_warnings(path, overrides), *absent):
        print(terminal.message(line), file=sys.stderr)
    lacking = f"valid, but {len(absent)} of {len(set(config.storage.disks))} disks cannot be used now"
    _write_stdout(f"{path}: {lacking if absent else 'good'}\n")


def _open_standard_fds() -> None:
    """Open /dev/null on any standard descriptor that is closed (`2>&-`).

    Otherwise the next file opened would get that number, and a library's message could be written into the catalog.
    """
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is this one
    if sys.stderr is None:
        sys.stderr = open(2, "w", closefd=False)  # noqa: SIM115 - for as long as the process lives


def _write_stdout(text: str, needs_reader: bool = True) -> None:
    """Write to standard output and flush, so that failing to deliver a secret or token is reported."""
    if sys.stdout is None:
        raise errors.UsageError("standard output is closed; give it a file, a pipe or /dev/null")
    if isinstance(sys.stdout, io.TextIOWrapper):  # configuration is always UTF-8; paths may contain other bytes
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")
    try:
        print(text, end="", flush=True)
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # avoids a second error from the flush at exit
        if isinstance(error, BrokenPipeError):  # the reader (`| head`) has exited
            if needs_reader:
                sys.exit(128 + signal.SIGPIPE)
            return
        kind = errors.NoSpace if error.errno == errno.ENOSPC else errors.Refused
        raise kind(f"standard output: {(error.strerror or str(error)).lower()}") from None


def _write_lines(lines: Iterable[str]) -> None:
    """Write each line as it comes, since a question may follow it."""
    for line in lines:
        _write_stdout(f"{line}\n")


def _run_for_s3(folder: str, overrides: list[str]) -> None:
    webhooks = minio_variables.pop_webhooks(os.environ)
    requested = s3_quickstart.pop_settings(os.environ)
    path = s3_quickstart.ensure_node(folder, overrides, requested.ignored)
    minio_variables.configure_webhooks(webhooks, os.path.dirname(path), os.environ)

    def on_ready(node: Node) -> None:

        for line in requested.warnings:
            log.warning("%s", line)
        reported = ""
        while True:
            try:
                key = s3_quickstart.provision(node.config, requested)
                break
            except PROVISION_RETRY_ERRORS as error:
                if str(error) != reported:
                    log.warning("cannot set up the S3 access key and buckets yet: %s", reported := str(error))
                green.sleep(random.uniform(*PROVISION_RETRY_S))
            except errors.P2pfsError as error:
                log.error("cannot set up the S3 access key and buckets: %s", error)
                return
        node.provisioning.is_key_replaced = None
        gateway = node.gateways.s3
        if not gateway.url:
            log.error("S3 clients are not served: %s", gateway.closed_reason)
            return
        url, ca = gateway.url, node.gateways.authorities_for(gateway)
        if ca and is_wildcard(node.config.s3.listen):  # no certificate names that address
            url = f"https://127.0.0.1:{urlsplit(url).port}"
        text = s3_quickstart.format_credentials(url, key, sys.stdout is not None and sys.stdout.isatty())
        with contextlib.suppress(errors.P2pfsError):  # standard output may have been closed on purpose
            _write_stdout(text + "".join(f"{it}\n" for it in https_trust.shell_lines(ca, https_trust.MOST)))

    _run(path, overrides, on_ready, functools.partial(s3_quickstart.is_replaced, requested))


def _run(
    path: str, overrides: list[str], on_ready: Callable[[Node], None] = lambda node: None,
    is_key_replaced: Callable[[Config, str, str], bool] | None = None,
) -> None:
    config = load(path, overrides)
    logs.set_up(config.log.level, config.log.format)
    for line in override_warnings(path, overrides):
        log.warning("%s", line)
    green.check_patched()
    out_of_memory.exit_on_memory_error()
    _check_sqlite()
    _raise_fd_limit(config.node.max_connections)
    if config.node.always_on == "no":  # someone works at this machine; the priority of I/O follows that of the CPU
        os.nice(PART_TIME_NICENESS)
    node = Node(config, is_key_replaced, lambda: daemon.reload())
    daemon: Daemon = Daemon(node, config, lambda: load(path, overrides), Notifier(), on_ready)
    daemon.run()


def _check_sqlite() -> None:
    """Reject an old SQLite at startup; otherwise some statement would fail, perhaps days later."""
    if sqlite3.sqlite_version_info < MIN_SQLITE:
        raise errors.Refused(
            f"needs SQLite {'.'.join(map(str, MIN_SQLITE))} or newer, and {sys.executable} uses "
            f"{sqlite3.sqlite_version}; upgrade the system's SQLite library, or use a Python with a newer one"
        )


def _raise_fd_limit(connections: int) -> None:
    """Raise the open file limit: connections and incoming small blocks need more than the usual 1024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, TARGET_OPEN_FILES)), hard))
    needed, limit = connections + RESERVED_FDS, resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit < needed:
        log.warning("only %d files may be open, and up to %d are needed: raise the limit (LimitNOFILE, ulimit -n), or "
                    "lower [node] max_connections", limit, needed)


def _release_memory() -> float:
    if buffer_reuse.release_unused():  # the load has fallen, so the heap has free parts too
        linux.trim_heap()
    return buffer_reuse.RELEASE_S


class Daemon:
    """Runs a node in this process: startup, systemd notifications, watchdog, reload and shutdown.

    `read_config` returns the current configuration on SIGHUP. `on_ready` is called when the node is ready.
    """

    def __init__(
        self, node: Node, config: Config, read_config: Callable[[], Config], notifier: Notifier,
        on_ready: Callable[[Node], None] = lambda node: None,
    ) -> None:
        self._node = node
        self._config = config
        self._read_config = read_config
        self._notifier = notifier
        self._on_ready = on_ready
        self._group = green.Group("daemon")
        self._stop_requests = 0
        self._is_stopping = False
        self._stopped = green.Event()

    def run(self) -> None:
        """Run the node until a signal stops it. If the node fails, raise its error."""
        faulthandler.enable()  # logs a traceback when systemd's watchdog kills a hung node with SIGABRT
        # Freeze the objects loaded so far: rescanning them would stall all requests for 20 ms. Greenlets are created
        # afterwards, because the SIGUSR1 dump finds them through the garbage collector.
        gc.freeze()
        gc.enable()
        try:
            self._node.start()
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EROFS):
                raise
            raise errors.Unready(f"cannot start: {error}; check the disk and the kernel's log") from error
        try:
            for signum in (signal.SIGTERM, signal.SIGINT):
                green.on_signal(signum, self._request_stop)
            green.on_signal(signal.SIGHUP, self.reload)
            green.on_signal(signal.SIGUSR1, self._dump)
            self._feed_watchdog()
            self._group.loop("memory", _release_memory, delay_s=buffer_reuse.RELEASE_S)
            log.info("node ready", extra={
                "address": self._node.address, "control": self._node.control_path, "id": self._node.identity.id,
            })
            self._notifier.ready(self._status)
            self._group.spawn("ready", self._on_ready, self._node)
            self._node.wait()
        finally:
            self._stop()
            self._group.close()
        log.info("node stopped")

    @property
    def _status(self) -> str:
        return f"listening on {self._node.address}"

    def _feed_watchdog(self) -> None:
        interval_s = self._notifier.watchdog_s
        if interval_s is None:
            return

        def feed() -> float:
            # This runs on the hub that serves requests, so a blocked hub trips the watchdog.
            self._notifier.alive()
            return interval_s / 3

        self._group.loop("watchdog", feed)

    # --- signal handlers: each runs in its own greenlet ---------------------------------------------------

    def _request_stop(self) -> None:
        self._stop_requests += 1
        if self._stop_requests == 1:
            log.info("stopping: waiting up to %g s for requests in flight", GRACE_S)
            self._notifier.stopping("finishing the requests in flight")
            self._group.spawn("drain", self._drain)
        elif self._stop_requests == 2:
            log.warning("second signal: stopping at once")
            self._stop()
        else:
            # The data on disk is crash-safe, so there is no reason to wait for a hung shutdown.
            os._exit(1)

    def _drain(self) -> None:
        try:
            self._node.engine.raft_node.prepare_stop()
            self._node.drain(GRACE_S)
        finally:
            self._stop()

    def _stop(self) -> None:
        """Stop the node; later callers wait for the first. After STOP_TIMEOUT_S the process exits anyway."""
        if self._is_stopping:
            self._stopped.wait(STOP_TIMEOUT_S)
            return
        self._is_stopping = True
        timer = green.Group("stop-timeout")
        timer.spawn("stop", self._exit_after_timeout)
        try:
            self._node.stop()
        finally:
            timer.close()
            self._stopped.set()

    @staticmethod
    def _exit_after_timeout() -> None:
        """Exit if the shutdown hangs, because an unresponsive disk would block it forever."""
        green.sleep(STOP_TIMEOUT_S)
        log.error("shutdown took over %g s: exiting now; acknowledged writes are on disk", STOP_TIMEOUT_S)
        os._exit(1)

    def reload(self) -> str:
        """Read the configuration again. Return why the old one stays, or ""."""
        with self._node.reloading:
            return "the node is stopping" if self._stop_requests else self._apply_config()

    def _apply_config(self) -> str:
        self._notifier.reloading()
        try:
            config, applied, need_restart = merge_reloadable(self._config, green.run_once("reload", self._read_config))
            self._node.reload(config)
        except errors.P2pfsError as error:
            log.error("configuration not reloaded, the old one stays: %s", error)
            return str(error)
        else:
            self._config = config
            logs.set_up(config.log.level, config.log.format)
            for option in applied:
                log.info("%s is now %s", option.name, option.kind.logged(config.value(option)))
            for option in need_restart:
                log.warning("%s changed in the configuration and needs a restart", option.name)
            log.info("configuration reloaded")
            return ""
        finally:
            self._notifier.ready(self._status)

    def _dump(self) -> None:
        for line in green.dump().splitlines():
            log.info("%s", line)
        log.info("end of the greenlet dump")
