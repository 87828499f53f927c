"""APPLY refuses a mirror's bucket while it plans."""

import pytest

from p2pfs import errors
from p2pfs.admin.apply import Applier, _Planner
from p2pfs.admin.verbs import Declaration
from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.ledger.rows import RowKey, Txn
from tests.green.own_node import new_node


def test_a_mirrored_bucket_keeps_its_settings_but_for_parity(tmp_path, request):
    def plan(**settings):
        return _Planner(
            next(it for it in node.subjects.handlers if isinstance(it, Applier)), []
        ).plan(Declaration("bucket", "copy", settings))

    node = new_node(tmp_path)
    request.addfinalizer(node.stop)
    node.engine.ledger.raft_cluster.ensure_ledger()
    commit = node.engine.proposer.commit
    commit(plan().change)
    commit(Txn(((claim_key("copy"), '{"mirror": "a"}'),)))
    commit(plan(parity="off").change)
    assert plan(parity="off").result.outcome == "unchanged"
    with pytest.raises(errors.ReadOnly, match="belongs to a mirror"):
        plan(quota="1MiB")


def test_a_key_that_appears_while_apply_plans_is_not_overwritten(tmp_path, request, monkeypatch):
    def plan(secret):
        return _Planner(applier, []).plan(Declaration("key", "app", {"secret": secret})).change

    def overtaken(name):
        monkeypatch.undo()
        found = applier.access_keys.stored(name)
        commit(theirs)
        return found

    node = new_node(tmp_path)
    request.addfinalizer(node.stop)
    node.engine.ledger.raft_cluster.ensure_ledger()
    applier, commit = next(it for it in node.subjects.handlers if isinstance(it, Applier)), node.engine.proposer.commit
    theirs = plan("their-secret")
    monkeypatch.setattr(applier.access_keys, "stored", overtaken)
    assert isinstance(commit(plan("our-secret")), RowKey), "its precondition fails, so it is planned again"
