"""Implements `doctor`, which diagnoses the nodes and suggests fixes. If none responds, it examines this machine."""

import contextlib
import grp
import os
import pwd
import shutil
import socket
import stat
import struct
import subprocess

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural
from p2pfs.cli.output import one_line
from p2pfs.client.doctor import Finding, diagnose, overlap_findings
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET, default_address, is_socket_path

CHECKS = "clocks, disks, limits, connectivity, versions, settings"

UNIT = "p2pfs-node"
UNIT_FILES = tuple(f"{folder}/{UNIT}.service" for folder in ("/etc/systemd/system", "/usr/lib/systemd/system"))
JOURNAL_TIMEOUT_S = 5.0
JOURNAL_LINES = 5
STDERR_HINT = "its last messages went to its standard error, wherever that was redirected"
STATE_ADVICE = {
    "T": "it was stopped (SIGSTOP, or a debugger): `kill -CONT {pid}` resumes it",
    "D": "it is blocked on disk I/O: check `dmesg`",
    "Z": "it has exited and is a zombie process: restart the service",
}
"""Advice for each process state letter of proc(5)."""


def doctor(call: Invocation) -> int:
    """Check all members through one node. Exits with 0 only if nothing is wrong."""
    call.output.remark("checking all members")
    try:
        nodes, results = diagnose(call.client)
        results += overlap_findings(call.client)
    except (errors.Unreachable, errors.DeadlinePassed, errors.IdentityRefused) as error:
        nodes, results = [], diagnose_no_node(call.client.address, error)
    problems = [finding for finding in results if finding.is_wrong]
    if call.output.is_json:
        call.output.result({
            "is_well": not problems, "findings": [jsonable(finding) for finding in results], "nodes": [
                jsonable(node) for node in nodes
            ],
        }, "")
        return 1 if problems else 0
    if nodes:
        summary = f"{plural(len(problems), 'thing')} wrong" if problems else "nothing is wrong"
        away = sorted(it.name for it in nodes if it.state == "away")
        asked = f"{nodes[0].name} asked {plural(len(nodes) - len(away), 'node')} about {CHECKS}"
        print(f"{summary}: {asked}" + f"; away: {', '.join(away)}" * bool(away))
    for finding in sorted(results, key=lambda finding: not finding.is_wrong):
        _show(call, finding)
    return 1 if problems else 0


def _show(call: Invocation, finding: Finding) -> None:
    prefix = f"{finding.node}: " if finding.node else ""
    # Part of the text comes from a member, which must not be able to forge another finding.
    print(one_line(call.output.sanitize(f"{'!' if finding.is_wrong else '-'} {prefix}{finding.what}")))
    for line in finding.do.splitlines():
        print(call.output.sanitize(f"    {line}"))


def diagnose_no_node(address: str, error: errors.P2pfsError) -> list[Finding]:
    """Return at least one finding that explains why the node does not respond. It changes nothing."""
    if not is_socket_path(address):
        host = address.rpartition(":")[0]
        return [Finding("", str(error), f"run `p2pfs-cli doctor` on {host}; if a node answers there, check the "
                        "firewall and --tls-dir")]
    finding = _check_socket(address, error)
    return [finding, *_other_sockets(address)]


def _check_socket(path: str, error: errors.P2pfsError) -> Finding:
    try:
        is_socket = stat.S_ISSOCK(os.stat(path).st_mode)
    except PermissionError:
        return Finding("", f"this user may not access {path}", _access_advice(os.path.dirname(path)))
    except OSError:
        return Finding("", f"no node runs here with the control socket {path}", _start_advice(os.path.dirname(path)))
    if not is_socket:
        return Finding("", f"{path} is not a control socket", "give the node's socket with --node or P2PFS_NODE")
    if not os.access(path, os.R_OK | os.W_OK):
        return Finding("", f"this user may not open {path}", _access_advice(path))
    pid = _listener_pid(path)
    if pid is None:
        return Finding(
            "", f"the node of {path} has died: its socket exists, but nothing listens", _restart_advice()
        )
    state = STATE_ADVICE.get(_process_state(pid), "it is overloaded or hung: `kill -USR1 {pid}` logs what it is doing")
    return Finding("", f"a node runs here (pid {pid}), and does not answer: {error}", state.format(pid=pid))


def _access_advice(path: str) -> str:
    """Return advice on how this user can get access to a path restricted to its owner and group."""
    while path and not os.path.exists(path):
        path = os.path.dirname(path)
    try:
        info = os.stat(path)
        owner, group = pwd.getpwuid(info.st_uid).pw_name, grp.getgrgid(info.st_gid).gr_name
    except (OSError, KeyError):
        return "run as the node's user, or root"
    user = pwd.getpwuid(os.getuid()).pw_name
    if info.st_mode & 0o060 and group != "root":
        return f"as root: `usermod --append --groups {group} {user}`, then log in again; or run as {owner}"
    return f"it belongs to {owner}, and is private: run as {owner}, or allow a group ([node] control_mode)"


def _start_advice(data_dir: str) -> str:
    if any(map(os.path.exists, UNIT_FILES)):
        return f"`systemctl start {UNIT}`\n{_journal_tail()}"
    if os.path.exists(os.path.join(data_dir, "identity.pem")):
        return f"its data is in {data_dir}: start it with `p2pfs-node -c FILE`; {STDERR_HINT}"
    return "start one with `p2pfs-node -c FILE`, or give its address with --node or P2PFS_NODE"


def _restart_advice() -> str:
    if any(map(os.path.exists, UNIT_FILES)):
        return f"`systemctl restart {UNIT}`; nothing that was acknowledged is lost\n{_journal_tail()}"
    return (
        f"start it again, nothing that was acknowledged is lost; {STDERR_HINT}; `dmesg | grep -i oom` says whether "
        "it was killed for memory"
    )


def _journal_tail() -> str:
    """Return the command that shows the service's log, and its last lines if this user may read them."""
    hint = f"its log: `journalctl -u {UNIT} -n 50`"
    if shutil.which("journalctl") is None:
        return hint
    command = ["journalctl", "-u", UNIT, "-n", str(JOURNAL_LINES), "-o", "cat", "--no-pager", "-q"]
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        result = subprocess.run(  # noqa: S603 - the command contains no user input
            command, capture_output=True, text=True, errors="replace", timeout=JOURNAL_TIMEOUT_S, check=False
        )
        if lines := result.stdout.splitlines():
            return "\n".join([f"{hint}; it ends with", *(f"  {line}" for line in lines)])
    return f"{hint}, as root or a member of the group systemd-journal"


def _listener_pid(path: str) -> int | None:
    """Return the PID listening on a control socket, 0 if it cannot be determined, or None if there is no listener."""
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.settimeout(1.0)
            probe.connect(path)
            # This is the process that called listen(2), whichever one accepts.
            return int(struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
        except ConnectionRefusedError:
            return None
        except OSError:
            return 0  # the backlog is full, so the process is hung


def _process_state(pid: int) -> str:
    with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b") ")[2][:1].decode("ascii")
    return ""


def _other_sockets(address: str) -> list[Finding]:
    """Return findings for other control sockets on this machine that the user may have meant."""
    known = {SYSTEM_SOCKET, default_address()} - {address}
    return [
        Finding("", f"another node listens at {path}", f"`export P2PFS_NODE={path}`, if that is the one", False)
        for path in sorted(known) if is_socket_path(path) and os.path.exists(path) and _listener_pid(path) is not None
    ]
