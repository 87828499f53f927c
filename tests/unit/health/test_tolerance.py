"""What the voters survive, and the blocks while members are away, compared with trying every loss."""

import itertools

import pytest

from p2pfs.cluster.swim.member import Member
from p2pfs.formats.placement import PART_TIME_ZONE, Candidate, Placement
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.health.ledger_view import LedgerNode, LedgerView
from p2pfs.health.tolerance import count_zones, majority_of, while_away


def member(id: str, zone: str = "", **fields: object) -> Member:
    return Member(id, id, (), zone=zone)._replace(**fields)  # type: ignore[arg-type]


def view_of(ids: str, down: str = "") -> LedgerView:
    nodes = [LedgerNode(id, id, "voter", "away" if id in down else "ok", 1, 0) for id in ids]
    return LedgerView("a", list(ids), 1, [*nodes, LedgerNode("z", "z", "learner", "ok", 1, 0)])


@pytest.mark.parametrize(("ids", "down"), [("ab", ""), ("abc", ""), ("abc", "c"), ("abcde", ""), ("abcde", "a")])
def test_the_majority_survives_exactly_what_is_said(ids: str, down: str) -> None:
    def survived(groups: dict[str, str]) -> int:
        def has_majority(lost: tuple[str, ...]) -> bool:
            return 2 * sum(groups[id] not in lost for id in ids if id not in down) > len(ids)

        return max(n for n in range(4) if all(map(has_majority, itertools.combinations([*groups.values(), *"123"], n))))

    for zones in itertools.product("wxy", repeat=len(ids)):
        found = majority_of(view_of(ids, down), [*map(member, ids, zones), member("z", "z")])
        assert found.nodes == survived({id: id for id in ids})
        assert found.zones == survived(dict(zip(ids, zones, strict=True)))
        assert found.down == list(down) and found.disks == found.nodes


def test_data_disks_take_no_vote_with_them() -> None:
    assert majority_of(view_of("abc"), [member("a"), member("b", disks=2), member("c", disks=2)]).disks is None


@pytest.mark.parametrize("replicas", [2, 3, 4])
@pytest.mark.parametrize("zones", ["x", "xx", "xy", "xxy", "xyz", "xxyz"])
@pytest.mark.parametrize("away", ["u", "uvw"])
def test_replicas_survive_at_least_what_is_said(replicas: int, zones: str, away: str) -> None:
    members = [*map(member, "abcd", zones)]
    members += [member(id, PART_TIME_ZONE, state="dead" if id in away else "alive") for id in "uvw"]
    placement, zone_of = Placement(Candidate(it.id, 1, it.zone) for it in members), {it.id: it.zone for it in members}
    left = [{*placement.order(shard)[:replicas]} - {*away} for shard in range(300)]
    said = while_away([it for it in members if it.id in away], len(zones), Redundancy.of_replicas(replicas), [])
    assert said.survives.nodes == min(map(len, left)) - 1
    assert min(said.survives.zones + 1, count_zones(members, True)) <= min(len({*map(zone_of.get, it)}) for it in left)


def test_stripes_lose_as_many_blocks_as_the_absent_disks_have() -> None:
    def survives(*disks: int) -> Survival:
        away = [member(str(number), disks=count) for number, count in enumerate(disks)]
        return while_away(away, 6, Redundancy.of_replicas(4), [Survival(3, 3, 3)]).survives

    assert [survives(0), survives(0, 0), survives(2), survives(2, 2)] == [(2, 2, 2), (1, 1, 1), (1, 1, 1), (0, 0, 0)]
