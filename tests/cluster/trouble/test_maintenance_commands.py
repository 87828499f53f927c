"""What the commands of an operator print, and their exit codes. tests/sim/nodes has what they do."""

from devtools.harness.cluster import Cluster, wait_until


def test_drain_and_then_gc_before_and_after_a_dead_member_is_forgotten(tmp_path):
    with Cluster(tmp_path, 2, cluster__replicas="1", cluster__write_quorum="1") as (a, b):
        (done,) = b.json("drain", "--wait")
        assert (done["is_draining"], done["is_drained"], done["left_blocks"]) == (True, True, 0)
        assert a.cli("drain", check=False).returncode == 8
        assert not b.json("drain", "--cancel")[0]["is_draining"]

        b.kill()
        wait_until(lambda: a.states()["node-b"] == "dead", 60, "it counts as dead")
        assert "member node-b is dead" in a.log()
        refused = a.cli("gc", check=False)
        assert refused.returncode == 1 and "node-b" in refused.stderr and "forget" in refused.stderr
        (dry,) = a.json("gc", "--dry-run")
        assert dry["dry_run"] and "node-b" in dry["held_up"]
        assert a.json("forget", "node-b")[0]["name"] == "node-b"
        wait_until(lambda: a.cli("gc", check=False).returncode == 0, 60, "nothing holds it up")


def test_the_commands_that_look_at_blocks_fail_once_one_is_lost(tmp_path):
    commands = ["audit", "--wait"], ["status"], ["explain", "hurt"]
    with Cluster(tmp_path, 1) as (node,):
        (stored,) = node.json("store", "--name=hurt", "-", input="x" * 1_100_000)
        assert [node.cli(*it, check=False).returncode for it in commands] == [0, 0, 0]
        block = max(node.data_dir.glob("blocks/*/*"), key=lambda it: it.stat().st_size)
        block.chmod(0o600)
        block.write_text("rotten")
        (scrubbed,) = node.json("scrub", "--wait", check=False)
        assert (scrubbed["is_done"], scrubbed["bad_blocks"], scrubbed["healed_blocks"]) == (True, 1, 0)
        assert node.cli(*commands[0], check=False).returncode == 1
        wait_until(lambda: node.status()["verdict"] == "lost", 60, "the loss is reported")
        status, explained = (node.cli(*it, check=False) for it in commands[1:])
        assert status.returncode == explained.returncode == 1
        assert status.stdout.startswith("lost") and stored["cid"] in status.stdout
