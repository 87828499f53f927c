"""What `p2pfs-node setup` proposes and refuses. `make check ARGS=manual` runs it with systemd."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.health.capacity import DiskSpace
from p2pfs.setup import new_disks
from p2pfs.setup.one_machine import choices

TB = 10**12


def offered(*sizes):
    disks = [DiskSpace(it, 0, it * TB) for it in sizes]
    return [(str(it.policy), round(it.usable_bytes / TB, 1)) for it in choices(disks)]


def test_the_proposal_for_equal_disks():
    proposals = [offered(*[1] * count)[0][0] for count in (1, 2, 3, 4, 5, 6, 7, 24)]
    assert proposals == ["1+0", "1+1", "2+1", "2+2", "3+2", "4+2", "4+2", "8+2"]
    assert offered(3, 3, 3, 3) == [("2+2", 6), ("3+1", 9), ("2+1", 8), ("1+2", 4)]


def test_a_small_disk_does_not_limit_the_others():
    assert offered(8, 8, 8, 1)[0][0] == "1+2"


@pytest.mark.parametrize(("path", "message"), [("", "not a directory"), ("/no", "not a directory"), ("/etc", "/srv")])
def test_unusable_paths(path, message):
    with pytest.raises(errors.UsageError, match=message):
        new_disks.inspect(path, 0)


@pytest.mark.parametrize(("mounts", "message"), [(("/", "/proc"), "is its disk mounted"), (("/proc",) * 2, "together")])
def test_disks_must_fail_apart(mounts, message):
    disks = [new_disks.NewDisk(Path(it, "p2pfs"), Path(it), DiskSpace(1, 0, 1)) for it in mounts]
    new_disks.check_separate(disks[:1])
    with pytest.raises(errors.Refused, match=message):
        new_disks.check_separate(disks)


def test_a_folder_with_content_is_not_taken(tmp_path):
    disks = [new_disks.NewDisk(tmp_path, tmp_path, DiskSpace(1, 0, 1))]
    new_disks.check_empty(disks)
    (tmp_path / "mine").touch()
    with pytest.raises(errors.Refused, match="no empty directory"):
        new_disks.check_empty(disks)


def test_a_full_disk_is_no_spare():
    with pytest.raises(errors.NoSpace, match="/mnt/a has no free space"):
        new_disks.check_space([new_disks.NewDisk(Path("/mnt/a/p2pfs"), Path("/mnt/a"), DiskSpace(1, 0, 0))])


@pytest.mark.parametrize("name", ["a,b", "a #b"])
def test_a_path_that_the_configuration_would_misread(tmp_path, name):
    (tmp_path / name).mkdir()
    with pytest.raises(errors.UsageError, match="cannot list"):
        new_disks.inspect(str(tmp_path / name), 0)
