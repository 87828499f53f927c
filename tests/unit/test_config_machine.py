"""The memory that a process may use, under both versions of cgroups."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfs.config import load, machine

LIMIT = 64 << 20
ALL = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize(("own", "files", "expected"), [
    ("0::/a/b", {"a/b/memory.max": LIMIT, "a/memory.max": "max"}, LIMIT),
    ("0::/a/b", {"a/b/memory.max": 2 * LIMIT, "a/memory.max": LIMIT}, LIMIT),
    ("0::/a:b", {"a:b/memory.max": "max", "a:b/memory.high": LIMIT}, LIMIT),
    ("0::/", {"memory.max": LIMIT}, LIMIT),
    ("0::/a", {"b/memory.max": LIMIT, "a/b/memory.max": LIMIT}, ALL),
    ("5:cpu:/\n4:memory:/a/b\n0::/", {"memory/a/memory.limit_in_bytes": LIMIT}, LIMIT),
    ("4:memory:/docker/id", {"memory/memory.limit_in_bytes": LIMIT}, LIMIT),
    ("4:memory:/", {"memory/memory.limit_in_bytes": 2**63 - 4096}, ALL),
    ("nonsense", {}, ALL),
    (None, {}, ALL),
])
def test_the_lowest_limit_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str | None, files: dict[str, object], expected: int
) -> None:
    monkeypatch.setattr(machine, "CGROUPS", tmp_path)
    monkeypatch.setattr(machine, "OWN_CGROUPS", tmp_path / "own")
    for name, content in (files | ({"own": own} if own else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert machine.memory_bytes() == expected


@pytest.mark.parametrize(("cores", "memory_mib", "processes"), [(64, 512, 1), (64, 1024, 2), (64, 9999, 4), (0, 99, 1)])
def test_gateway_processes_need_cores_and_memory(
    monkeypatch: pytest.MonkeyPatch, cores: int, memory_mib: int, processes: int
) -> None:
    monkeypatch.setattr(machine, "core_count", lambda: cores)
    monkeypatch.setattr(machine, "memory_bytes", lambda: memory_mib << 20)
    assert load(None, [], {}).s3.processes == processes


@pytest.mark.parametrize(("memory_mib", "is_disabled"), [(512, True), (950, False)])
def test_a_small_machine_gets_no_huge_pages(memory_mib: int, is_disabled: bool) -> None:
    script = f"""if True:
        from p2pfs.base import linux
        from p2pfs.content.blocks_in_flight import choose_page_size, machine
        linux._call("prctl", 41, 0, 0, 0, 0)  # whatever this process has inherited
        machine.memory_bytes = lambda: {memory_mib} << 20
        choose_page_size()
        print(linux._call("prctl", 42, 0, 0, 0, 0))  # PR_GET_THP_DISABLE
    """
    assert int(subprocess.check_output([sys.executable, "-c", script], timeout=60)) == is_disabled
