"""Runs every fuzz target on its corpus and on seeded mutations, checking the invariants of `devtools.fuzz.harness`.

`make fuzz` does the coverage-guided search (docs/internals/TESTING.md).
"""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest

from devtools.fuzz import guided
from devtools.fuzz.harness import CORPUS, Target, TooMuchMemory, TooSlow, limits, try_input, try_measured
from devtools.fuzz.mutate import mutations, stretched
from devtools.fuzz.targets import TARGETS
from p2pfs.errors import Malformed

# Only malformed certificates cause this warning. Ours do not (tests/cluster/trouble/test_warnings.py).
pytestmark = pytest.mark.filterwarnings("ignore:Parsed a serial number")
INPUTS = 500
LONG_INPUTS = 6
"""The number of each target's inputs that are extended to a large size."""
LONG_BYTES = 100_000
CORPUS_BYTES = 512 * 1024


@pytest.fixture(autouse=True)
def _limited() -> Iterator[None]:
    with limits():
        yield


def test_every_target_has_a_corpus_and_it_is_small() -> None:
    assert {folder.name for folder in CORPUS.iterdir()} == set(TARGETS)
    assert sum(path.stat().st_size for path in CORPUS.rglob("*") if path.is_file()) < CORPUS_BYTES


@pytest.mark.trouble
@pytest.mark.parametrize("name", TARGETS)
def test_corpus(name: str) -> None:
    target = TARGETS[name]
    outcomes = {path.name: try_input(target, path.read_bytes()) for path in sorted(target.corpus.iterdir())}
    assert any(outcomes.values()), "nothing in the corpus is parsed: it shows nothing"


@pytest.mark.trouble
@pytest.mark.parametrize("name", TARGETS)
def test_mutations(name: str) -> None:
    target = TARGETS[name]
    for data in islice(mutations(target, target.seeds(), random.Random(name)), INPUTS):
        try:
            try_input(target, data)
        except BaseException as error:
            error.add_note(f"{name}: {data!r}")
            raise


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.trouble
def test_long_inputs_take_time_and_memory_in_proportion(name: str) -> None:
    target, rng = TARGETS[name], random.Random(name)
    seeds = target.seeds()
    for data in rng.sample(seeds, min(LONG_INPUTS, len(seeds))):
        try_measured(target, stretched(data, min(LONG_BYTES, target.limit_bytes), rng))


# --- the harness detects failures ---------------------------------------------------------------------

def _refuse(data: bytes) -> None:
    raise Malformed("never right")


def _take_memory(data: bytes) -> int:
    return len(bytes(16 * 1024 * 1024))


def _take_time(data: bytes) -> int:
    return sum(1 for _ in data for _ in data for _ in data for _ in data)


def test_the_allowed_error_is_allowed_while_parsing_only() -> None:
    assert not try_input(Target("refuses", _refuse, (Malformed,)), b"")
    with pytest.raises(Malformed):
        try_input(Target("refuses", _refuse, ()), b"")
    with pytest.raises(Malformed):
        try_input(Target("refuses later", bytes, (Malformed,), _refuse), b"")


@pytest.mark.trouble
def test_memory_and_time_out_of_proportion_are_found() -> None:
    with pytest.raises(TooMuchMemory):
        try_measured(Target("big", _take_memory, ()), b"x")
    with pytest.raises(TooSlow):
        try_input(Target("slow", _take_time, ()), bytes(1000))


BROKEN_SLICE = """
import sys
from pathlib import Path
from devtools.fuzz import __main__, guided

def check(text):
    assert b"%" not in text, "a percent sign"

guided.HAS_ATHERIS = sys.argv[2] == "True"
broken = guided.load_targets(False)["cid-text"]._replace(parse=bytes, check=check)
if guided.HAS_ATHERIS:
    import atheris
    atheris.instrument_func(check)
assert __main__.Slice(broken, 60, Path(sys.argv[1])).finish()[1]
"""


@pytest.mark.trouble
@pytest.mark.parametrize("is_guided", sorted({False, guided.HAS_ATHERIS}))
def test_crashing_input_is_saved_and_reported(tmp_path: Path, is_guided: bool) -> None:
    command = [sys.executable, "-c", BROKEN_SLICE, str(tmp_path), str(is_guided)]
    done = subprocess.run(command, cwd=CORPUS.parents[1], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    (path,) = tmp_path.glob("crash-*")
    assert b"%" in path.read_bytes()
    assert f"BROKEN: {path}" in done.stdout and "a percent sign" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(320)
def test_the_command_counts_what_it_tried(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "devtools.fuzz", "--minutes=0.1", f"--folder={tmp_path}", "varint", "cid"]
    done = subprocess.run(command, cwd=CORPUS.parents[1], capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    counts = json.loads((tmp_path / "counts.json").read_text())
    assert set(counts) == {"varint", "cid"} and min(counts.values()) > 1000
