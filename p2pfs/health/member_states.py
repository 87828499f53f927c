"""The states of members as operators see them: one that is dead but only away is no problem."""

from collections import Counter

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import Member

AWAY = "away"


def shown_state(cluster: Cluster, member: Member) -> str:
    """Return the state that `peers` and `doctor` get."""
    return AWAY if member.id in cluster.away else member.shown_state


def count_states(cluster: Cluster) -> Counter[str]:
    """Count the members for `status` and the metrics."""
    return Counter(AWAY if it.id in cluster.away else it.state for it in cluster.members())
