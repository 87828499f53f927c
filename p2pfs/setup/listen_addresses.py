"""The addresses at which a new or restored node listens, and the ports that it offers to open for clients."""

import os

from p2pfs import errors
from p2pfs.base.terminal import ask, is_terminal
from p2pfs.config import ALL_OPTIONS, Config, is_loopback, split_address, value_types
from p2pfs.config.value_types import is_wildcard
from p2pfs.net.listen import listen_tcp

LISTENERS = {
    "s3.listen": "S3", "gateway.listen": "the console", "gateway.share_listen": "share links",
    "s3.website_listen": "websites",
}
USUAL_PORTS = {"s3.listen": 4881, "gateway.share_listen": 4883}


def with_port(host: str, port: int) -> str:
    """Return HOST:PORT for the value of `--host`. Raises UsageError."""
    host = f"[{host}]" if host.count(":") > 1 and not host.startswith("[") else host
    try:
        value_types.ADDRESS.parse(f"{host}:1")
    except errors.UsageError:
        raise errors.UsageError("--host takes an IP address or a name of this machine, without a port") from None
    return f"{host}:{port}"


def has_host(host: str) -> bool:
    """Return whether this machine can listen at that IP address or name. Raises UsageError, Refused."""
    try:
        listen_tcp(with_port(host, 0))[0].close()
    except errors.Unready:
        return False
    return True


def with_https(options: list[str]) -> list[str]:
    """Return a new node's options with `auto_https`, unless the operator says otherwise."""
    return options if _is_given("gateway.auto_https", options) else ["gateway.auto_https=on", *options]


def usual(draft: Config, options: list[str]) -> dict[str, str]:
    """Return addresses for S3 and share links by option, at the host where other nodes reach this one."""
    host = split_address(draft.node.listen)[0]
    return like({name: with_port(host, port) for name, port in USUAL_PORTS.items()}, draft, options)


def like(listeners: dict[str, str], draft: Config, options: list[str]) -> dict[str, str]:
    """Return the addresses at which the node would serve like another, by option, except those the operator chose."""
    own_host = split_address(draft.node.listen)[0]
    return {
        name: address if is_wildcard(address) else with_port(own_host, split_address(address)[1])
        for name, address in listeners.items() if not is_loopback(address) and not _is_given(name, options)
    }


def offer(proposed: dict[str, str], draft: Config, is_confirmed: bool) -> list[str]:
    """Return the options that open these ports, if the operator agrees. A script gets none unless it asks."""
    if proposed and not is_confirmed and is_terminal():
        answer = ask(f"Serve other machines {_describe(proposed, draft)}? [Y/n] ")
        is_confirmed = answer is not None and answer.lower() in ("", "y", "yes")
    return [f"{name}={address}" for name, address in proposed.items() if is_confirmed]


def summary(config: Config, proposed: dict[str, str]) -> list[str]:
    """Return lines that say what the node serves to other machines, and how to open the rest of the proposal."""
    addresses = {name: config.value(ALL_OPTIONS[name]) for name in LISTENERS}
    served = {name: it for name, it in addresses.items() if it and not is_loopback(it)}
    lines = ["", f"It serves {_describe(served, config)}."] if served else []
    if any(map(config.has_auto_https, served.values())):
        lines += ["Once it runs, `p2pfs-cli s3 key new` prints a key, and the lines that make a client trust it."]
    if closed := {name: it for name, it in proposed.items() if addresses[name] != it}:
        lines += ["", "To serve clients on other machines, set in its configuration:"]
        lines += [f"  [{name.replace('.', '] ')} = {address}" for name, address in closed.items()]
    return lines


def _is_given(name: str, options: list[str]) -> bool:
    return name in {it.partition("=")[0].strip() for it in options} or ALL_OPTIONS[name].variable in os.environ


def _describe(addresses: dict[str, str], config: Config) -> str:
    is_plain = any(config.scheme(it) == "http" for it in addresses.values())
    listed = " and ".join(f"{LISTENERS[name]} at {address}" for name, address in addresses.items())
    return f"{listed}, with {'plain HTTP' if is_plain else 'HTTPS'}"
