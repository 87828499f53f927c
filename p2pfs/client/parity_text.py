"""Describes erasure coding in words, for the command line and the dashboard."""

from p2pfs import errors
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.health import stripe_health
from p2pfs.health.verbs import Parity


def stripes_text(stripes: StripeCounts | None) -> str:
    """Say what the stripes cost and survive. The result is empty if there are none."""
    if stripes is None or stripes.survival is None:
        return ""
    return stripe_health.summary(stripes)


def parity_text(parity: Parity) -> str:
    """Say what the cluster's erasure code does for new content."""
    if parity.survives is None:
        return f"{parity.code} is configured, but not possible now"
    return (
        f"{parity.code}: new large content takes {Redundancy.parse(parity.code).overhead:.3g} times its size, and "
        f"survives {parity.survives.text}"
    )


def coding_text(coding: str) -> str:
    """Name the policy of a pin or an object, and say if it has not taken effect."""
    try:
        policy, stripe_map, is_pending = Coding.parse(coding)
    except errors.ProtocolError:  # from a later version
        return coding
    if is_pending:
        return f"waiting for conversion to {policy.title}"
    return policy.title if stripe_map else f"{policy.title}, but too small for a stripe: {policy.replicas} replicas"
