"""Tests for whom `restore` works."""

import os

import pytest

from p2pfs import errors
from p2pfs.setup import system_service
from p2pfs.setup.restore import usual_owner
from p2pfs.setup.service_user import Account


def test_the_disks_are_not_given_to_whoever_owns_the_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(Account, "owning", lambda path: Account(7, 7) if path == tmp_path else Account(8, 8))
    with pytest.raises(errors.Refused, match="different users"):
        usual_owner(tmp_path, tmp_path / "disk", False)


def test_a_tilde_in_the_configuration_is_the_home_of_the_service(tmp_path):
    (path := tmp_path / "node.ini").write_text("[node]\ndata_dir = ~/data\n")
    before = dict(os.environ)
    assert str(system_service.load_config([], str(path)).node.data_dir) == "/var/lib/p2pfs/data"
    assert os.environ == before
