"""Fuzzes one target in this process, guided by coverage with atheris (libFuzzer for Python).

New inputs go to FOLDER/found. One that violates an invariant goes to FOLDER/crash-…, and the exit code is nonzero.
Without atheris, the inputs are random mutations of the corpus.

`python -m devtools.fuzz.guided TARGET FOLDER` adds the found inputs that increase coverage to the corpus in tests/.
"""

import contextlib
import hashlib
import importlib.util
import itertools
import logging
import random
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from devtools.fuzz.harness import Target, limit_memory, limits, try_input, try_measured
from devtools.fuzz.mutate import mutations

HAS_ATHERIS = importlib.util.find_spec("atheris") is not None
"""There is no atheris wheel for some Python versions and platforms."""
STDLIB_MODULES = ["urllib.parse"]
"""Pure-Python parsers of the standard library, which are instrumented like our own."""
MEASURE_EVERY = 1000
"""Memory is measured for only one input in this many, because measuring is slow."""
HANG_S = 60
"""After this long libFuzzer kills the process. It catches C code that spins without checking for signals."""


def search(target: Target, seconds: int, folder: Path, flags: list[str]) -> None:
    """Run libFuzzer's loop, which never returns. `flags` are what libFuzzer passes to its subprocess in a merge."""
    import atheris

    atheris.Setup(["fuzz", *flags] if flags else _command(target, seconds, folder), _make_runner(target, folder))
    with limits():
        atheris.Fuzz()


def _command(target: Target, seconds: int, folder: Path) -> list[str]:
    found_dir = folder / "found"
    found_dir.mkdir(parents=True, exist_ok=True)
    dictionary = folder / "words.dict"
    dictionary.write_text("".join(f'"{_quoted(word)}"\n' for word in target.words))
    options = [f"-max_len={target.max_bytes}", f"-artifact_prefix={folder}/", f"-timeout={HANG_S}", "-rss_limit_mb=0"]
    options += [f"-dict={dictionary}"] if target.words else []
    # New inputs go to the first directory. A merge picks few files that together cover every line and branch.
    if seconds:
        options += [f"-max_total_time={seconds}", "-print_final_stats=1", str(found_dir), str(target.corpus)]
    else:
        options += ["-set_cover_merge=1", "-use_counters=0", str(target.corpus), str(found_dir)]
    merge_command = shlex.join([sys.executable, "-m", "devtools.fuzz.guided", target.name, str(folder)])
    return [merge_command, *options]


def _quoted(word: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in word.encode("latin-1"))


def _make_runner(target: Target, folder: Path) -> Callable[[bytes], None]:
    """Return a function that tries an input, and saves it if it fails. atheris would end a forked process before."""
    count = itertools.count(1)

    def run_one(data: bytes) -> None:
        try:
            (try_input if next(count) % MEASURE_EVERY else try_measured)(target, data)
        except KeyboardInterrupt:
            raise
        except BaseException:
            folder.mkdir(parents=True, exist_ok=True)
            path = folder / f"crash-{hashlib.sha1(data).hexdigest()}"
            path.write_bytes(data)
            print(f"Test unit written to {path}", file=sys.stderr, flush=True)  # the same wording as libFuzzer
            raise

    return run_one


def mutate(target: Target, seconds: int, folder: Path) -> None:
    """Fuzz without coverage guidance. Raises what the first input raises that violates an invariant."""
    end, count, run_one = time.monotonic() + seconds, 0, _make_runner(target, folder)
    with limits():
        for data in mutations(target, target.seeds(), random.Random()):
            run_one(data)
            count += 1
            if not count % 256 and time.monotonic() > end:
                break
    print(f"stat::number_of_executed_units: {count}", file=sys.stderr)


def fuzz(target: Target, seconds: int, folder: Path, flags: Sequence[str] = ()) -> None:
    """Fuzz for this long, or with 0 merge what was found. This may end the process."""
    logging.disable()
    limit_memory()
    if HAS_ATHERIS:
        search(target, seconds, folder, list(flags))
    else:
        mutate(target, seconds, folder)


def load_targets(is_instrumented: bool) -> dict[str, Target]:
    """Import the targets, and with them the code that they call."""
    with instrumented() if is_instrumented else contextlib.nullcontext():
        from devtools.fuzz.targets import TARGETS
    return TARGETS


def instrumented() -> AbstractContextManager[object]:
    """Return a context in which imported modules are instrumented for coverage."""
    if not HAS_ATHERIS:
        return contextlib.nullcontext()
    import atheris

    return atheris.instrument_imports(include=["p2pfs", *STDLIB_MODULES])  # type: ignore[no-any-return]


if __name__ == "__main__":
    fuzz(load_targets(is_instrumented=True)[sys.argv[1]], 0, Path(sys.argv[2]), sys.argv[3:])
