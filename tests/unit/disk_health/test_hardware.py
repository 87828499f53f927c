"""What is known of a disk's drive, on a machine made of the files that Linux, udev and smartd would have."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfs.disk_health import drives
from p2pfs.disk_health.hardware import FILE, MAX_AGE_S, REMINDER_S, Hardware, HardwareTable, Smart, read_smart
from p2pfs.disk_health.reports import HardwareWatch
from p2pfs.disks.set.failing_disks import FailingDisks
from p2pfs.disks.set.registry import DiskRecord

NOW = 1_800_000_000
STATE = "# smartd state file\nata-smart-attribute.3.id = 5\nata-smart-attribute.3.val = 200\n"


class Disk(SimpleNamespace):
    __hash__ = object.__hash__


class Machine:
    """It is the node's `DiskSet` too."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.data_dir = Disk(id="data_dir", path=str(root), store=None, device=0, is_listed=False)
        self.disks = [self.data_dir]
        self.registry = SimpleNamespace(records={}, mount_points={})
        self.failing = FailingDisks(str(root))
        self.numbers: dict[str, int] = {}

    def write(self, path: str, text: str) -> None:
        (file := self.root / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        os.utime(file, (NOW, NOW))

    def link(self, path: str, name: str) -> None:
        (link := self.root / path).parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(next((self.root / "sys/devices").rglob(name)))

    def plug(self, path: str, *slaves: str, serial: str = "") -> None:
        name = path.rpartition("/")[2]
        minor = self.numbers.setdefault(name, len(self.numbers))
        self.write(f"sys/devices/{path}/dev", f"8:{minor}\n")
        if "/" in path:
            self.write(f"sys/devices/{path}/partition", "1\n")
        if serial:
            self.write(f"run/udev/data/b8:{minor}", f"E:ID_MODEL=WDC_WD80EFZZ\nE:ID_SERIAL_SHORT={serial}\n")
        for link in (f"sys/class/block/{name}", f"sys/dev/block/8:{minor}"):
            self.link(link, name)
        for slave in slaves:
            self.link(f"sys/devices/{path}/slaves/{slave}", slave)

    def open(self, id: str, device: str) -> None:
        number = os.makedev(8, self.numbers[device])
        self.disks.append(Disk(id=id, path=f"/{id}/p2pfs", store=object(), is_readable=True, rebuilds=1, device=number))
        self.registry.records[id] = DiskRecord(id, f"/{id}/p2pfs", 1)
        self.registry.mount_points[f"/{id}/p2pfs"] = f"/{id}"

    def after_a_start(self) -> dict[str, Hardware]:
        (table := HardwareTable(self, self.root)).refresh(NOW)
        return table.by_id


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path)
    for drive in "abc":
        machine.plug(f"sd{drive}", serial=f"WD-{drive.upper()}")
        machine.plug(f"sd{drive}/sd{drive}1")
    return machine


def test_drives_are_found_through_every_layer(machine):
    machine.plug("md0", "sda1", "sdb1")
    machine.plug("dm-0", "md0")
    machine.plug("dm-1", "sdc1")
    machine.write("sys/devices/dm-1/dm/name", "crypt-c\n")
    for name in ("dm-1", "sda1"):
        machine.link(f"sys/fs/btrfs/5e1f/devices/{name}", name)
    for number in (1, 2):
        machine.write(f"sys/fs/btrfs/5e1f/devinfo/{number}/error_stats", f"write_errs 0\nread_errs {number}\n")
    machine.write("proc/self/mounts", "\n".join([
        "/dev/sdb1 / ext4 rw", r"tmpfs /my\040disk tmpfs rw", r"/dev/mapper/crypt-c /my\040disk btrfs rw",
        "tank/p2pfs /tank zfs rw", "tmpfs /run tmpfs rw",
    ]))

    def volume(path, major=0, minor=50):
        return drives.volume_of(path, os.makedev(major, minor), machine.root)

    assert volume("/x", 8, machine.numbers["sdc1"]).names == ["/dev/sdc"]
    assert volume("/x", 8, machine.numbers["dm-0"]).names == ["/dev/sda", "/dev/sdb"]
    assert volume("/my disk/subvolume").names == ["/dev/sda", "/dev/sdc"]
    assert drives.error_count(volume("/my disk"), machine.root) == 3
    assert volume("/tank").names == ["ZFS pool tank"]
    assert volume("/run").names == volume("/x", 99).names == []


def test_the_kernel_tells_what_udev_does_not(machine):
    machine.plug("sdz")
    assert drives.model_and_serial("sdz", machine.root) == ("", "")
    machine.write("sys/devices/sdz/device/model", "ST8000VN004     \n")
    machine.write("sys/devices/sdz/device/vpd_pg80", "\0\1\0\x14    WKD0XYZ")
    assert drives.model_and_serial("sdz", machine.root) == ("ST8000VN004", "WKD0XYZ")


def test_a_dead_disk_keeps_its_serial_but_not_a_name_that_is_taken(machine):
    machine.open("b", "sdb1")
    machine.write("sys/fs/ext4/sdb1/errors_count", "2\n")
    machine.write("var/lib/smartmontools/smartd.WDC_WD80EFZZ-WD_B.ata.state", STATE)
    assert machine.after_a_start()["b"] == Hardware("/dev/sdb", "WDC WD80EFZZ", "WD-B", 2, "passed")
    shutil.rmtree(machine.root / "run")  # it has stopped answering
    assert machine.after_a_start()["b"].serial == "WD-B"
    machine.disks.pop()
    shutil.rmtree(machine.root / "sys/devices/sdb")
    assert machine.after_a_start()["b"] == Hardware("/dev/sdb", "WDC WD80EFZZ", "WD-B")
    machine.plug("sdb", serial="NEW")
    assert machine.after_a_start()["b"] == Hardware(None, "WDC WD80EFZZ", "WD-B")


@pytest.mark.parametrize("text", ["", "[]", '{"disks": {"a": [1]}}', '{"disks":{},"xxh3":"0"}'])
def test_a_damaged_file_is_written_anew(machine, text):
    machine.write(FILE, text)
    machine.open("a", "sda")
    machine.after_a_start()
    machine.disks.pop()
    assert machine.after_a_start()["a"].serial == "WD-A"


@pytest.mark.parametrize("serial", ["", "0000"])
def test_a_serial_that_tells_nothing_keeps_no_name(machine, serial):
    machine.plug("sdy", serial=serial), machine.plug("sdz", serial=serial)
    machine.open("y", "sdy")
    assert machine.after_a_start()["y"].device == "/dev/sdy"
    machine.disks.pop()
    shutil.rmtree(machine.root / "sys/devices/sdz")  # after a reboot, this one is called sdy
    assert machine.after_a_start()["y"].device is None


def test_partitions_of_one_drive_fail_together(machine):
    machine.plug("sda/sda2")
    assert shared(machine, a="sda1", b="sdb1", c="sda2") == [["/a/p2pfs", "/c/p2pfs"]]


@pytest.mark.parametrize(("parent", "model", "transport", "is_shared"), [
    ("nvme{}", "Samsung SSD 990", "pcie", True), ("nvme-subsys{}", "Samsung SSD 990", "pcie", True),
    ("nvme{}", "nvme_card-pd", "pcie", False), ("nvme-subsys{}", "Linux", "tcp", False),
])
def test_so_do_namespaces_unless_they_are_virtual(machine, parent, model, transport, is_shared):
    for number in "01":
        machine.write(f"sys/devices/nvme{number}/transport", transport)
        machine.write(f"sys/devices/{parent.format(number)}/model", model)
        if "subsys" in parent:
            (machine.root / f"sys/devices/nvme-subsys{number}/nvme{number}").symlink_to(f"../nvme{number}")
    for name in ("nvme0n1", "nvme0n2", "nvme1n1"):
        machine.plug(name, serial="SAME")
        machine.link(f"sys/devices/{name}/device", parent.format(name[4]))
    assert shared(machine, a="nvme0n1", b="nvme1n1", c="nvme0n2") == [["/a/p2pfs", "/c/p2pfs"]] * is_shared


def shared(machine, **devices):
    for id, device in devices.items():
        machine.open(id, device)
    watch = HardwareWatch(machine, SimpleNamespace(run=lambda call, *args: call(*args)))
    watch.table, watch.disks_changed = HardwareTable(machine, machine.root), SimpleNamespace(clear=bool, wait=bool)
    watch.step()
    assert not watch.shared[1]
    return watch.shared[0]


def mail(kind, age_s):
    return f"mail.{kind}.count = 1\nmail.{kind}.last-sent-time = {NOW - age_s}\n"


def line(*fields):
    return "2027-01-01 10:00:00;" + "".join(f"\t{it};" for it in fields) + "\n"


PREDICTS, UNREAD = "the drive predicts its failure", "smartd cannot read the drive's health"


@pytest.mark.parametrize(("state", "log", "age_s", "expected"), [
    (STATE, "", 0, Smart("passed")),
    (STATE, "", MAX_AGE_S, None),
    ("# smartd state file\nnvme-err-log-entries = 3\n", "", 0, None),
    (STATE + "ata-smart-attribute.3.raw = 8\n", "", MAX_AGE_S, Smart("warning", "reallocated sectors: 8")),
    (STATE, "2027-01-01 10:00:00;\t197;200;9;\n2027-01-01 10:30:00;\t10;100;0;\t5;200;0;\t197;200;2;\n2027-01", 0,
     Smart("warning", "pending sectors: 2")),
    (STATE + "self-test-errors = 1\nmail.1.count = 1\n", "", 0,
     Smart("failing", "the drive predicts its failure, failed self-tests: 1")),
    (STATE + mail(1, 86400), line("5;200;0"), 0, Smart("failing", PREDICTS)),
    (STATE + mail(1, REMINDER_S), line("5;200;0"), 0, Smart("passed")),
    (STATE + mail(1, 0), line("5;200;0"), MAX_AGE_S, Smart("failing", PREDICTS)),  # it has not been checked since
    (STATE + mail(1, REMINDER_S), line("5;1;900"), 0, Smart("failing", f"{PREDICTS}, reallocated sectors: 900")),
    (mail(1, 0), None, 3600, Smart("failing", PREDICTS)),  # NVMe before smartd 7.5
    (mail(1, 0), None, REMINDER_S, None),
    (mail(1, 0) + mail(9, 0), None, REMINDER_S, Smart("failing", f"{PREDICTS}, {UNREAD}")),  # it has got worse
    (mail(1, 0), line("critical-warning;2", "temperature;85"), 0, Smart("warning", "the drive is too hot")),
    (mail(1, 3600), line("critical-warning;0", "temperature;40"), 0, Smart("passed")),
    ("", line("critical-warning;4", "media-errors;3"), 0, Smart("failing", f"{PREDICTS}, media errors: 3")),
    (STATE + mail(2, 0), line("190;40;60"), 0, Smart("warning", "an attribute has crossed its threshold")),
    (STATE + mail(9, REMINDER_S), line("5;200;0"), 0, Smart("warning", UNREAD)),
    (STATE + mail(6, 0), line("5;200;0"), 0, Smart("warning", UNREAD)),
    (STATE, line("197;100;7", "198;100;5120"), 0, Smart("passed")),  # an SSD that counts the gigabytes read
    (STATE + mail(11, 0), line("198;100;5"), 0, Smart("warning", "uncorrectable sectors: 5")),
])
def test_smart_health(machine, state, log, age_s, expected):
    machine.write("smart/smartd.MODEL-WD_1.ata.state", state)
    if log is not None:
        machine.write("smart/attrlog.MODEL-WD_1.ata.csv", log)
    machine.write("smart/smartd.OTHER-WD_1.ata.state", "mail.1.count = 1\n")
    machine.write("smart/smartd.MODEL-WD_11.ata.state", "mail.2.count = 1\n")
    assert read_smart("MODEL", "WD-1", NOW + age_s, machine.root / "smart") == expected
    assert read_smart("", "", NOW, machine.root / "smart") is read_smart("", "WD-1", NOW, machine.root / "no") is None


def test_a_new_state_file_does_not_say_that_the_drive_has_answered(machine):
    machine.write("smart/smartd.MODEL-WD_1.ata.state", STATE)
    machine.write("smart/attrlog.MODEL-WD_1.ata.csv", line("5;200;0"))
    os.utime(machine.root / "smart/attrlog.MODEL-WD_1.ata.csv", (0, NOW - MAX_AGE_S))
    assert read_smart("MODEL", "WD-1", NOW, machine.root / "smart") is None


def test_a_predicted_failure_makes_the_disk_failing_for_as_long_as_it_lasts(machine):
    machine.open("b", "sdb1")
    for state, reasons in [(mail(1, 0), {"b": PREDICTS}), (mail(2, 0), {})]:
        machine.write("var/lib/smartmontools/smartd.WDC_WD80EFZZ-WD_B.ata.state", STATE + state)
        machine.after_a_start()
        assert machine.failing.reasons == reasons
