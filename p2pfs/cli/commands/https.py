"""Implements `https`, which prints the authorities of `[gateway] auto_https`, and turns that on."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.cli.invocation import Invocation


def https(call: Invocation) -> int:
    """Run an `https` subcommand."""
    pem = call.client.own_facts().https_ca
    if pem is None:
        raise errors.Refused("the running node is of an older version; upgrade and restart it first")
    if not pem:
        raise errors.Refused("this node serves HTTPS with your own certificate, [gateway] tls_cert")
    if call.options["ca"]:
        call.output.result({"ca": pem}, pem.rstrip())
    else:
        _turn_on(call)
        call.output.result({"ca": pem}, "this node now serves other machines only by HTTPS, on the same ports")
        call.output.remark("change its clients to https://, and have them trust what `p2pfs-cli https ca` prints")
    return 0


def _turn_on(call: Invocation) -> None:
    from p2pfs.setup import config_file

    if not (name := call.client.reload_disks().file):
        raise errors.Refused("the node has options from -o or its environment; set [gateway] auto_https = on yourself")
    try:
        with config_file.locked(name) as file:
            config_file.write_option(file, "gateway.auto_https", ["on"])
    except (OSError, errors.UsageError) as error:
        reason = getattr(error, "strerror", None) or error
        raise errors.Refused(f"cannot set [gateway] auto_https = on in {name}: {reason}") from None
    call.client.reload_disks()
    if call.client.own_facts().plain_addresses:
        raise errors.Refused(f"-o or P2PFS_GATEWAY_AUTO_HTTPS overrides {name}; change that, and restart the node")
