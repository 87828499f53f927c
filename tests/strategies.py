"""Hypothesis strategies that several tests share."""

from hypothesis import strategies as st

from p2pfs.cluster.swim.member import MAX_CAPACITY, MAX_INCARNATION, STATES, Member

MEMBERS = st.builds(
    Member,
    id=st.sampled_from("abc"),
    name=st.sampled_from(["one", "two", "ünö"]),
    addresses=st.sampled_from([(), ("host:1",), ("h-2.example:65535", "[::1]:4001")]),
    state=st.sampled_from(STATES),
    incarnation=st.integers(0, 3) | st.integers(0, MAX_INCARNATION),
    zone=st.sampled_from(["", "z"]),
    capacity=st.floats(0, MAX_CAPACITY),
    version=st.sampled_from(["", "1.0"]),
    drains=st.booleans(),
    full_disks=st.sampled_from([(), ("3f9a01c2", "data_dir")]),
    absent_disks=st.integers(0, 2),
    cuts=st.integers(0, 2),
    used_bytes=st.integers(0, 2**50),
    free_bytes=st.integers(0, 2**50),
    fault=st.sampled_from(["", "read-only file system"]),
    fault_s=st.integers(0, 10**6),
    accuser=st.sampled_from(["", "b"]),
    disks=st.integers(0, 24),
    dead_s=st.integers(0, 10**6),
)
