"""The disks of another node are never given up: `status` names their owner, and how to get their data back."""

from pathlib import Path

import pytest

from devtools.sim.cluster import until
from p2pfs import errors
from p2pfs.config import load
from tests.sim.nodes.blocks import path_of, plant_block
from tests.sim.nodes.clusters import (
    ONE_COPY,
    advised,
    await_healthy,
    kill,
    leaves,
    pin,
    pins,
    read,
    restart,
    start,
    state,
    stop,
    store,
    verdict,
)
from tests.sim.nodes.versions import read_offline
from tests.unit.disks.blocks.old_log import write_log


def reinstall(machine):
    """Start it as a new node without disks, and return those."""
    stop(machine)
    machine.system.wipe()
    del machine.options["node.id"]
    bays, machine.bays = machine.bays, {}
    machine.start()
    return bays


def attach(machine, bays, action):
    """Restart the node with these disks too, and return the command that `status` advises."""
    machine.bays |= bays
    restart(machine)
    command = until(lambda: advised(machine, action=action), action)[0]
    assert all("empty" not in machine.cli(verb, code=None).out for verb in ("status", "doctor"))
    return command


@pytest.mark.parametrize("has_files", [False, True])
def test_reinstalled_machine_is_given_its_old_disks(folder, has_files):
    (a,) = start(folder, [2])
    pin(a, "old")
    owner, bays = a.options["node.id"], reinstall(a)
    if has_files:
        pin(a, "new")
    command = attach(a, bays, "run-stopped")
    assert owner in a.cli("doctor", code=None).out
    assert has_files or "is in use" in a.node_command(*command, code=errors.Refused.exit_code).err
    stop(a)
    if has_files:
        refused = a.node_command("restore", f"--data={a.system.path}", *bays, code=errors.Refused.exit_code)
        assert command[1] in refused.err
    a.node_command(*command)
    if has_files:
        a.bays = {}
        a.start()
        assert pins(a) == {"new"}
        stop(a)
    a.read_config = lambda: load(str(Path(command[1].removeprefix("--data="), "node.ini")), [], {})
    a.start()
    assert pins(a) == {"old"} and a.ask("status").id == owner
    assert [Path(it.path) for it in a.ask("disks")] == [*bays]


@pytest.mark.parametrize("parity", ["off", "2+1"])
def test_living_node_recovers_the_blocks_of_a_dead_member(folder, parity):
    def files():
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for bay in dead.bays for path in bay.rglob("*")}

    def overwrite(block, data):
        for copy in (it.copy_of(block) for it in disks if block in it.blocks):
            copy.overwrite(data.ljust(copy.size))

    living, dead = cluster = start(folder, [3, 3], **ONE_COPY)
    own, disks = [*living.bays.values()], [*dead.bays.values()]
    store(living, content := leaves(20), parity=parity)
    stop(living, dead)
    for drive, block in [(it, block) for it in own for block in it.blocks]:  # the dead member alone has everything
        if block not in disks[0].blocks:
            plant_block(disks[0], block, drive.read(block))
        drive.copy_of(block).unlink()
    data = {block: it.read(block) for it in disks for block in it.blocks}
    logged, incoming, damaged, *_ = sorted(data, key=lambda it: (len(data[it]), it))
    overwrite(logged, b""), overwrite(incoming, b""), overwrite(damaged, data[damaged][::-1])
    write_log(disks[1].path, [(logged, data[logged])])
    (disks[2].path / "incoming").mkdir(exist_ok=True)
    (disks[2].path / "incoming" / path_of(disks[2], incoming).name).write_bytes(data[incoming])

    living.start()
    before, command = files(), attach(living, dead.bays, "run")
    kill(cluster, dead)
    assert "to b (" in living.cli("status", code=None).out
    assert living.cli("--json", *command, code=1).json["damaged"] == 1 and files() == before
    overwrite(damaged, data[damaged])
    second = living.cli("--json", *command).json
    assert (second["blocks"], second["missing"], second["checked"]) == (1, 0, len(data))
    assert {block for it in own for block in it.blocks} == data.keys() and read_offline(living, "file") == content
    living.cli("disk", "recover", folder / "absent", code=3)


def test_node_that_has_not_joined_yet_gives_up_no_disk(folder):
    (a,) = start(folder, [2])
    pin(a, "old")
    a.options["cluster.seeds"] = f"{a.host.ip}:4802"
    done = a.cli(*attach(a, reinstall(a), "run"), code=1)
    assert "has not contacted any other member" in done.out + done.err


def test_recovery_learns_the_pins_of_the_other_members_first(folder):
    a, b = start(folder, [0, 0], repair__sync_interval="1h", **ONE_COPY)
    stop(b)
    pin(a, "first", "second", "third")
    b.options["storage.max_pins"] = "1"  # its catalog cannot take them all
    b.start()
    until(lambda: state(a, b) == state(b, a) == "alive", "they have met")
    (folder / "old" / "blocks").mkdir(parents=True)
    done = b.cli("disk", "recover", folder / "old", code=1)
    assert "compared with a" in done.out + done.err


@pytest.mark.parametrize(("parity", "living"), [("off", 2), ("2+1", 1)])
def test_cluster_heals_after_the_recovery(folder, parity, living):
    a, _, _ = cluster = start(folder, [3, 3, 3], **ONE_COPY)
    observer, *dead = cluster.machines[living - 1:]
    store(a, content := leaves(16), parity=parity)
    kill(cluster, *dead)
    for machine in dead:
        a.cli("forget", machine)
    until(lambda: verdict(observer) == "lost", "the loss shows")
    actions = [it.action for it in observer.ask("status").advice]
    assert actions.index("recover-disks") < actions.index("store-again")
    a.cli("disk", "recover", *(bay for it in dead for bay in it.bays))
    await_healthy(observer)
    assert read(observer, "file") == content
