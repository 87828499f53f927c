"""Implements `p2pfs-node accept`, which confirms a running node's restored state, or its date after a long downtime."""

import contextlib
import shlex
import textwrap
from collections.abc import Generator, Iterator, Sequence

from p2pfs import errors
from p2pfs.admin.verbs import ACCEPT, CLOCK, AcceptRequest, Doubt, Doubts
from p2pfs.base.terminal import confirm
from p2pfs.client.client import Client
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET, default_address
from p2pfs.net.client_connection import connect

CONNECT_TIMEOUT_S = 10.0
RESPONSE_TIMEOUT_S = 120.0
"""The node may wait for an election, and then for each member."""
WIDTH = 110


def accept(socket: str | None, is_for_clock: bool, is_confirmed: bool) -> Iterator[str]:
    """Run the command, and yield its output. Raises Refused unless all is accepted, and Unreachable."""
    if refusal := (yield from offer(socket or default_address(), is_for_clock, is_confirmed)):
        raise errors.Refused(refusal)


def accept_command(socket: str, is_for_clock: bool = False) -> str:
    """Return the command for the node with this control socket."""
    node = [f"--node={socket}"] * (socket != SYSTEM_SOCKET)
    return shlex.join(["p2pfs-node", "accept", *["--clock"] * is_for_clock, *node])


def offer(socket: str, is_for_clock: bool, is_confirmed: bool) -> Generator[str, None, str]:
    """Yield the consequences, ask unless `is_confirmed`, and accept them. Return why that was not done, or "".

    The clock is a question of its own, so that a script which accepts a restore does not vouch for the date too.
    """
    found, command = request(socket), accept_command(socket, is_for_clock)
    if not (doubts := [it for it in found.doubts if (it.kind == CLOCK) == is_for_clock]):
        other = f" See `{accept_command(socket, not is_for_clock)}`." * bool(found.doubts)
        yield f"The node {'trusts its clock' if is_for_clock else 'misses no metadata'}; nothing was changed.{other}"
        return ""
    if found.obstacle and not is_for_clock:
        return f"nothing was accepted: {found.obstacle}. Then run `{command}`"
    yield "If you accept the date:" if is_for_clock else f"{_inventory(socket)} If you accept this state:"
    yield from (textwrap.fill(it.consequence, WIDTH, initial_indent="  - ", subsequent_indent="    ") for it in doubts)
    if not (is_confirmed or is_for_clock):
        yield f"If you are unsure, answer no and check your data first; `{command}` asks again."
    if not is_confirmed and not confirm("Is that date right?" if is_for_clock else "Accept it?"):
        return f"nothing was accepted, so no space is freed yet. `{command}` asks again; with --yes, it does not ask"
    request(socket, doubts)
    yield "Accepted."
    return ""


def request(socket: str, accepted: Sequence[Doubt] = ()) -> Doubts:
    """Return the node's doubts, and accept the given ones. Raises P2pfsError."""
    try:
        connection = connect(socket, None, CONNECT_TIMEOUT_S, None)
    except errors.Unreachable as error:
        raise errors.Unreachable(
            f"no node answers at {error}; start it, run this as root, or name its control socket with --node"
        ) from None
    with contextlib.closing(connection):
        return connection.call(ACCEPT, AcceptRequest(tuple(it.kind for it in accepted)), RESPONSE_TIMEOUT_S)


def _inventory(socket: str) -> str:
    with Client(socket) as client:
        files = _count(client.status().pins, "file")
        try:
            buckets = list(client.buckets())
        except (errors.Unready, errors.Unreachable, errors.DeadlinePassed):
            return f"The node has {files} from `p2pfs-cli store`, and its buckets are closed."
    objects = _count(sum(it.objects for it in buckets), "object")
    return f"The node has {objects} in {_count(len(buckets), 'bucket')}, and {files} from `p2pfs-cli store`."


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"
