"""The redundancy policy, its record in a pin, and the replicas of a leaf that no stripe protects."""

import functools
import itertools
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.catalog.pins import Pin, record_digest, supersedes
from p2pfs.disks.index.live_block import CodedBlocks, LiveBlock
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.redundancy import Coding, Redundancy, codes_for
from p2pfs.repair.audit.block_decisions import AuditAction, ShardView, decide
from tests.unit.catalog.sample_pins import GOOD, PINS, cid, merged

MAP = cid(1, DAG_JSON)
MAPS = st.sampled_from([None, MAP, cid(2, DAG_JSON)])
CODINGS = st.one_of(
    st.builds(Coding, st.builds(Redundancy, st.integers(2, 8), st.integers(1, 3)), MAPS, st.booleans()),
    st.builds(Coding, st.builds(Redundancy.of_replicas, st.integers(1, 1024)), MAPS, st.just(True)),
)


def test_a_code_and_replicas_answer_the_same_questions() -> None:
    code, three = Redundancy.parse("4 + 2"), Redundancy.of_replicas(3)
    assert (code.is_coded, code.replicas, code.width, code.overhead, code.title) == (True, 3, 6, 1.5, "parity 4+2")
    assert (three.is_coded, three.replicas, three.width, three.overhead, three.title) == (False, 3, 3, 3, "3 replicas")
    assert Redundancy.of_replicas(1).title == "1 replica"


@pytest.mark.parametrize("text", ["", "4", "1+2", "9+2", "4+0", "4+4", "04+2", "4+2+1", "4+2\n", "-4+2", "\u0664+2"])
def test_unsupported_codes_are_refused(text: str) -> None:
    with pytest.raises(errors.UsageError, match="such as 4"):
        Redundancy.parse(text)


def test_the_largest_code_is_valid_and_fits() -> None:
    assert [" ".join(map(str, codes_for(disks, 2))) for disks in (2, 3, 4, 20)] == ["", "2+1", "2+2 3+1", "8+2 8+1"]
    for disks, parity in itertools.product(range(3, 14), (1, 2, 3)):
        assert {code.is_valid_code and code.width <= disks for code in codes_for(disks, parity)} == {True}


@given(CODINGS)
def test_a_coding_round_trips(coding: Coding) -> None:
    assert Coding.parse(str(coding)) == coding


@pytest.mark.parametrize("text", [
    None, 42, ["4+2"], "", "pending", "4+2,", "4+02", "4 + 2", "9+2", "4+4", "1+2", f"1+2,{MAP}", f"4+2,{cid(1)}",
    f"4+2,pending,{MAP}", f"4+2,{MAP},{MAP}", f"4+2,{MAP},pending,later", f"4+2,{str(MAP).upper()}",
    f"4+2,{CID(DAG_JSON, bytes([0, 2]) + b'{}')}",
])
def test_other_codings_are_refused(text: object) -> None:
    with pytest.raises(errors.ProtocolError):
        Coding.parse(text)
    with pytest.raises(errors.ProtocolError):
        Pin.from_wire(GOOD.to_wire() | {"coding": text})


# --- pins ----------------------------------------------------------------------------------------------

def test_a_pin_without_coding_has_the_bytes_that_older_versions_digest() -> None:
    assert GOOD.to_bytes().decode() == (
        f'{{"blocks":1,"cid":"{cid(1)}","created":1790000000,"name":"backup/today.tar","origin":"node",'
        f'"removed":false,"replicas":3,"sha256":"{"ab" * 32}","size":10,"stamp":458752}}'
    )
    assert "coding" not in GOOD.to_wire()


@given(PINS, CODINGS)
def test_a_pin_with_coding_has_canonical_json(plain: Pin, coding: Coding) -> None:
    pin = plain._replace(coding=coding)
    assert pin.to_bytes().decode() == json.dumps(pin.to_wire(), sort_keys=True, separators=(",", ":"))
    assert Pin.from_wire(json.loads(pin.to_bytes())) == pin and record_digest(pin) != record_digest(plain)


@given(PINS, CODINGS, CODINGS)
def test_a_copy_that_an_older_node_stripped_never_wins(plain: Pin, coding: Coding, other: Coding) -> None:
    pin = plain._replace(coding=coding)
    copies = [pin, plain, plain._replace(expires=None)]
    assert {functools.reduce(merged, order) for order in itertools.permutations(copies)} == {pin}
    rival = plain._replace(coding=other)
    assert supersedes(pin, rival) + supersedes(rival, pin) == (coding != other)
    assert supersedes(plain._replace(stamp=pin.stamp + 1), pin)


# --- the live set --------------------------------------------------------------------------------------

LEAF = LiveBlock(cid(1).multihash, 0, 100, False)


@pytest.mark.parametrize(("replicas", "fallback", "parity", "wanted"), [
    (0, 3, 0, 3), (0, 3, 1, 3), (0, 3, 2, 0), (0, 3, 3, 0), (0, 2, 1, 0), (0, 1, 0, 1), (2, 3, 2, 2), (4, 3, 0, 4),
    (0, 0, 2, 0), (0, 0, 0, 0),
])
def test_a_leaf_has_replicas_unless_a_stripe_survives_as_much(
    replicas: int, fallback: int, parity: int, wanted: int
) -> None:
    records = [LEAF._replace(replicas=replicas), LEAF._replace(fallback=fallback), LEAF._replace(parity=parity)]
    for order in itertools.permutations(records):
        live = functools.reduce(LiveBlock.merged, order).with_fallback()
        assert live.replicas == wanted and live.is_live == any((replicas, fallback, parity))
        assert live.with_fallback() == live


@pytest.mark.parametrize("replicas", [0, 1])
def test_the_audit_of_replicas_never_drops_a_block_of_a_stripe(replicas: int) -> None:
    view, live = ShardView("c", ("a", "b", "c"), frozenset("abc"), 3), LEAF._replace(replicas=replicas)
    assert decide(view, live._replace(parity=2), is_local=True) == AuditAction.NONE
    assert (decide(view, live, is_local=True) == AuditAction.DROP) == bool(replicas)


def test_the_index_of_stripes_gets_maps_and_the_replicas_of_coded_blocks() -> None:
    a, b, c, d, e = (LEAF._replace(block=cid(number).multihash) for number in range(5))
    coded = CodedBlocks.among([
        a._replace(replicas=3, is_map=True), b._replace(is_map=True), c._replace(replicas=2, parity=2),
        d._replace(parity=2), e._replace(replicas=2),
    ])
    assert coded == ({a.block: True, b.block: False}, {c.block: 2})
