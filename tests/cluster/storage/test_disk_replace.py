"""`disk add` and `disk replace` with a real node. The commands run in this process, where directories pass for mounts.

`make check ARGS=manual` runs them with real mounts and the service.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import NODE, Node, run
from p2pfs import Client, errors
from p2pfs.admin.verbs import Impact, KnownDisk
from p2pfs.cli import run_command
from p2pfs.cli.commands import disk_changes
from p2pfs.cli.output import Output
from p2pfs.config import load
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.setup import config_file, new_disks

pytestmark = pytest.mark.trouble


class Machine:
    """A node that runs from its own node.ini, and its mount points."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.mounted: set[Path] = set()
        self.content = os.urandom(6 << 20)

    def start(self, names: str, *store: str, **options: str) -> None:
        for name in names:
            (self.mount(name) / "p2pfs").mkdir()
        options = {key.replace("__", "."): value for key, value in options.items()}
        options |= {"storage.reserve_free": "0", "storage.disk_timeout": "60s"}
        options["storage.disks"] = ",".join(self.path(it) for it in names)
        self.node = Node(self.folder, "nas", options)
        assert self.node.make("init").returncode == 0
        self.node.start()
        (self.folder / "file").write_bytes(self.content)
        self.node.cli("store", "--chunker=fixed-256KiB", *store, str(self.folder / "file"))

    def mount(self, name: str) -> Path:
        (point := self.folder / name).mkdir(exist_ok=True)
        self.mounted.add(point)
        return point

    def unmount(self, name: str) -> Path:
        """Return where the disk's content is now."""
        self.mounted.remove(point := self.folder / name)
        away = point.rename(point.with_suffix(".away"))
        point.mkdir()
        return away

    def path(self, name: str) -> str:
        return str(self.folder / name / "p2pfs")

    def disk(self, *words: str | Path) -> int:
        options = run_command.parse([f"--node={self.node.control}", "--timeout=170s", "disk", *map(str, words)])
        return run_command.run(options, Output(is_json=False, is_quiet=False))

    def ids(self) -> dict[str, str]:
        with Client(self.node.control) as client:
            return {Path(it.path).parent.name: it.id for it in client.disks()}

    def check(self, names: str) -> None:
        """Exactly these disks are listed and in use, and all is well."""
        status = self.node.status()
        assert status["verdict"] == "healthy"
        assert [(it["path"], it["state"]) for it in status["disks"]] == [(self.path(it), "ok") for it in names]
        assert sorted(map(str, load(self.node.config, environ={}).storage.disks)) == [self.path(it) for it in names]
        with Client(self.node.control) as client, client.open("file") as file:
            assert file.read() == self.content


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    machine, ismount = Machine(tmp_path.resolve()), os.path.ismount
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path) in machine.mounted or ismount(path))
    monkeypatch.setattr(new_disks, "_drives", lambda point: {point.name.removesuffix("2")})
    monkeypatch.setattr(disk_changes, "POLL_S", 0.1)
    monkeypatch.setattr(run_command.Invocation, "alarm", run_command.Invocation.deadline)  # pytest owns SIGALRM
    yield machine
    machine.node.kill()


def interrupt_each_change(monkeypatch: pytest.MonkeyPatch, command: Callable[[], int]) -> list[str]:
    """Press Ctrl-C after each change that is new, and run the command again until it ends. Returns the changes."""
    def interrupting(owner: Any, name: str, subject: int = 1) -> None:
        def call(*args: Any) -> Any:
            result = real(*args)
            if (change := (name, str(args[subject]))) in changes:
                return result
            changes.append(change)
            raise KeyboardInterrupt

        real = getattr(owner, name)
        patch.setattr(owner, name, call)

    changes: list[tuple[str, str]] = []
    with monkeypatch.context() as patch:
        interrupting(new_disks, "make_folder")
        interrupting(config_file, "write_option", subject=2)
        interrupting(Client, "drain_disk")
        interrupting(Client, "forget_disk")
        while True:
            try:
                assert command() == 0
                return [name for name, _ in changes]
            except KeyboardInterrupt:
                continue


def test_a_dead_disk_is_replaced_in_its_place_and_elsewhere(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.start("abcd", cluster__parity="2+2")
    before, text = machine.ids(), machine.node.config.read_text()
    machine.unmount("b")
    b = machine.folder / "b"
    with pytest.raises(errors.Refused, match=f"no disk is mounted at {b}"):
        machine.disk("replace", machine.path("b"), b)
    assert not os.listdir(b) and machine.ids() == before

    machine.mount("b")
    changes = interrupt_each_change(monkeypatch, lambda: machine.disk("replace", machine.path("b"), b))
    assert changes == ["make_folder", "forget_disk"]
    machine.check("abcd")
    assert (ids := machine.ids())["b"] != before["b"] and machine.node.config.read_text() == text
    assert machine.disk("replace", b, b) == machine.disk("replace", before["b"], b) == 0 and machine.ids() == ids

    machine.unmount("c")
    changes = interrupt_each_change(monkeypatch, lambda: machine.disk("replace", before["c"], machine.mount("e")))
    assert changes == ["make_folder", "write_option", "forget_disk", "write_option"]
    machine.check("abde")
    assert len(set(machine.node.config.read_text().splitlines()) - set(text.splitlines())) == 1
    machine.unmount("a")
    machine.unmount("d")
    with Client(machine.node.control) as client, client.open("file") as file:
        client.reload_disks()
        assert file.read() == machine.content  # from the two new disks alone


def test_a_working_disk_is_copied_before_it_is_forgotten(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.start("ab", cluster__replicas="1")
    a = machine.folder / "a"
    with pytest.raises(errors.Refused, match="mount the new disk at another path"):
        machine.disk("replace", a, a)
    changes = interrupt_each_change(monkeypatch, lambda: machine.disk("replace", a, machine.mount("c")))
    assert changes == ["make_folder", "write_option", "drain_disk", "forget_disk", "write_option"]
    assert not block_copies(a / "p2pfs")
    machine.check("bc")
    with pytest.raises(errors.Refused, match="this node's forgotten disk"):
        machine.disk("add", a)


def test_a_disk_that_files_need_is_not_given_up(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    machine.start("ab", cluster__replicas="1")
    before, away, a = machine.ids(), machine.unmount("a"), machine.mount("a")
    for new in (a, machine.mount("c")):
        with pytest.raises(errors.Refused, match=f"(?s)1 file cannot be read without it.*disk forget {before['a']}"):
            machine.disk("replace", a, new)
        assert "  file\n" in capsys.readouterr().err and machine.ids()["a"] == before["a"]
    shutil.rmtree(a)
    away.rename(a)
    assert machine.disk("replace", a, machine.folder / "c") == 0
    machine.check("bc")


@pytest.mark.parametrize("states", [("stalled", "stalled", "drained"), ("read-only", "missing")])
def test_no_disk_is_forgotten_while_it_may_be_read(states: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """These states take root to bring about, so a scripted node reports them."""
    def disk(id: str) -> DiskReport | None:
        return DiskReport("nas", "1", id, "/a", left[0]) if left else None

    def impact(id: str) -> Impact:
        if left[0] in ("stalled", "read-only"):
            left.pop(0)
            raise errors.Refused("it still holds readable blocks")
        return Impact([], None, [], 0)

    left, node = list(states), mock.Mock(disk=disk)
    node.settings.known = [KnownDisk("a", "/a", "active")]
    node.call.client.forget_disk_impact = impact
    node.set_listed.side_effect = lambda *_: left.pop(0)
    node.call.client.forget_disk.side_effect = lambda id: left.remove(states[-1])
    monkeypatch.setattr(disk_changes, "POLL_S", 0)
    disk_changes.OldDisk(node, "a").retire("new")
    steps = [
        name for name, *_ in node.mock_calls if name in ("wait_for_repair", "set_listed", "call.client.forget_disk")
    ]
    assert steps == [
        "wait_for_repair", "set_listed"
    ] * states.count("read-only") + ["call.client.forget_disk"] and not left


def test_add_takes_only_an_empty_disk_of_its_own(machine: Machine) -> None:
    machine.start("", cluster__replicas="2")
    assert machine.disk("add", machine.mount("a")) == machine.disk("add", machine.mount("b")) == 0
    assert machine.disk("add", machine.path("b")) == 0
    machine.check("ab")
    assert len(block_copies(Path(machine.path("b")))) == 25

    text = machine.node.config.read_text()
    (machine.mount("used") / "p2pfs/photos").mkdir(parents=True)
    for words, refusal in {
        ("add", machine.mount("a2")): "would fail together", ("add", machine.folder / "used"): "no empty directory",
        ("add", "/"): "name the mount point", ("add", ""): "name the mount point",
        ("add", machine.folder / "file"): "cannot be a new", ("add", machine.mount("x,y")): "cannot list",
        ("replace", "", machine.mount("c")): "has no disk", ("replace", "/mnt/z", machine.mount("c")): "has no disk",
    }.items():
        with pytest.raises(errors.P2pfsError, match=refusal):
            machine.disk(*words)
    assert machine.node.config.read_text() == text and not os.listdir(machine.folder / "c")

    with Client(machine.node.address, tls_dir=machine.node.data_dir / "client") as remote, pytest.raises(
        errors.Forbidden, match="only on the node's own machine"
    ):
        remote.reload_disks()
    machine.node.config.write_text(f"{text}\n[nonsense]\n")
    with pytest.raises(errors.ConfigError, match=r"cannot reload.*nonsense"):
        machine.disk("add", machine.folder / "c")
    machine.node.config.write_text(text)
    machine.node.stop()
    machine.node.options["storage.disks"] = f"{machine.path('a')},{machine.path('b')}"
    machine.node.start()
    with pytest.raises(errors.Refused, match=f"from -o or its environment. Set it to `.*{machine.path('c')}`"):
        machine.disk("add", machine.folder / "c")
    assert machine.node.config.read_text() == text


def test_a_restored_machine_is_told_that_the_filling_waits_for_accept(
    machine: Machine, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfs.cli.output.STALL_S", 2.0)
    machine.start("abcd", cluster__parity="2+2")
    node = machine.node
    node.cli("s3", "mb", "bucket")
    node.stop()
    shutil.rmtree(node.data_dir)
    node.data_dir.mkdir()
    machine.unmount("b")
    survivors = f"-ostorage.disks={','.join(map(machine.path, 'acd'))}"
    assert run(NODE, "restore", "-c", str(node.config), survivors).returncode == 0
    node.start()
    assert machine.disk("replace", machine.path("b"), machine.mount("b")) == 1
    assert "`p2pfs-node accept`" in capsys.readouterr().out
    assert run(NODE, "accept", "--yes", f"--node={node.control}").returncode == 0
    assert machine.disk("replace", machine.path("b"), machine.mount("b")) == 0
    machine.check("abcd")
