"""The steps of `make check`, shortest first."""

from collections.abc import Sequence
from typing import NamedTuple

from devtools.check.install import CI, Needs

PYTHON = ".venv/bin/python -m"
STRICT = '-q --strict-skips --resume="$TESTS"'
PYTEST = f"{PYTHON} pytest {STRICT}"
SEEK = '--hypothesis-profile=seek --hypothesis-seed="$SEED" --numprocesses=2 --timeout=1500'
"""Five times the examples get five times as long."""
DEB = '"$(ls -t dist/p2pfs_*.deb | head -n 1)"'
PROPERTIES = f"{PYTEST} {SEEK} -m 'hypothesis and not slow'", f"{PYTEST} {SEEK} --greenlets tests/green"
LOWEST = [
    f"{PYTHON} devtools.dependencies lowest {STRICT} --numprocesses=4 {tests}"
    for tests in ("tests/unit tests/contract tests/wire tests/sim/test_*.py tests/fault", "--greenlets")
]
CHAOS = f'{PYTHON} devtools.chaos --netns --seed="$SEED"'
KILLS = f'{PYTHON} devtools.kills --seed="$SEED"'
POWER = f'{PYTHON} devtools.power --seed="$SEED"'
ACCIDENTS = f'{PYTHON} devtools.sim --accidents --first="$SEED"'
DAMAGE = f"DAMAGE_CASES=all {PYTEST} --numprocesses=4 tests/cluster/trouble/damage"
SLOW = f"{PYTEST} -m 'slow and not released'"
BOOTING = ("debhelper", "debootstrap", "gcc", "iproute2", "libssl-dev", "patchelf", "systemd-container")


class Step(NamedTuple):
    """One row of the table."""

    name: str
    needs: Needs
    commands: Sequence[str]
    """For the shell, in the checkout. One that has passed is not run again, so a long step has several.

    $SEED is derived from the commit: each commit tries something new, and a second attempt repeats the first.
    $TESTS is the file for the outcomes of single tests.
    """
    timeout_s: float = 3600
    """For each command."""
    sample: Sequence[str] | None = None
    """What runs instead of `commands` unless the step was asked for by name. It changes with $SEED, or is empty."""
    takes_turns: bool = False
    """Whether a sample has only one of the steps of this kind, which take long to set up."""


def sample_of(steps: Sequence[Step], seed: int) -> list[Step]:
    """Return the steps of the check for one commit."""
    turns = [it for it in steps if it.takes_turns]
    chosen = (it for it in steps if not it.takes_turns or it is turns[seed % len(turns)])
    return [it._replace(commands=it.sample or it.commands) for it in chosen if it.sample != ()]


STEPS = (
    Step("package", Needs(BOOTING, root=True), [f"make deb && devtools/systemd.sh {DEB}"], takes_turns=True),
    Step("minio", Needs(programs=["minio"]), [f"{PYTHON} devtools.differential"]),
    Step("lowest", CI, LOWEST, sample=[f'{it} --sample="$SEED/2"' for it in LOWEST], takes_turns=True),
    # Through make, which does without atheris where that has no wheel.
    Step("fuzz", Needs(), ["make fuzz ARGS=--minutes=10"], sample=["make fuzz ARGS=--minutes=3"]),
    Step("sim", Needs(), [f'{PYTHON} devtools.sim --first="$SEED" {it}' for it in ("--minutes=30", "--prove")], sample=[
        f'{PYTHON} devtools.sim --first="$SEED" --minutes=4',
    ]),
    Step("image", Needs(
        ["binutils", "buildah", "containernetworking-plugins", "debootstrap", "iproute2", "iptables", "openssl",
         "patchelf", "podman", "runc"],
        ["docker-compose", "etcd", "helm", "kube-apiserver", "kube-controller-manager"], root=True,
    ), [
        f'make image && {PYTHON} devtools.image_test "$(ls -t dist/p2pfs_*.oci.tar | head -n 1)"',
    ], takes_turns=True),
    Step("properties", Needs(), PROPERTIES, sample=[f'{it} --sample="$SEED/3"' for it in PROPERTIES]),
    Step("chaos", CI, [CHAOS, f"{CHAOS} --parity=4+2"], sample=[
        f"{CHAOS} $([ $((SEED % 2)) = 0 ] || echo --parity=4+2)",
    ]),
    Step("kills", Needs(), [f"{KILLS} --rounds=200", f"{KILLS} --rounds=50 --parity=2+1"], sample=[
        f"{KILLS} --rounds=30", f"{KILLS} --rounds=15 --parity=2+1",
    ]),
    Step("power", CI, [f"{POWER} --cuts=300", f"{POWER} --prove"], 3 * 3600, sample=[f"{POWER} --cuts=24"]),
    Step("accidents", Needs(), [f"{ACCIDENTS} --seeds=40"], sample=[f"{ACCIDENTS} --seeds=4"]),
    Step("manual", Needs(BOOTING, ["node", "npm"], root=True), [
        f"make deb && {PYTHON} devtools.manual_test {DEB}",
    ], sample=()),
    Step("damage", Needs(), [DAMAGE], 3 * 3600, sample=[f'{DAMAGE} --sample="$SEED/10"']),
    # One test at a time, since several of them measure latency or use every core.
    Step("slow", Needs(
        (*CI.debian, "chromium", "chromium-driver", "ffmpeg", "fio", "firefox-esr", "haproxy", "restic", "rsync",
         "s3cmd", "s3fs", "wrk"),
        (*CI.programs, "aws", "caddy", "garage", "geckodriver", "mc", "minio", "nginx", "node", "npm", "prometheus",
         "rclone", "s5cmd", "tofu", "weed"),
        ["api", "data"], root=True, environments=["s3fs-2023"],
    ), [SLOW], 3 * 3600, sample=[f'{SLOW} --sample="$SEED/8"']),
)
