"""The steps of `make check`, shortest first."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from devtools.check.install import CI, Needs

PYTHON = ".venv/bin/python -m"
STRICT = '-q --strict-skips --resume="$TESTS"'
PYTEST = f"{PYTHON} pytest {STRICT}"
SEEK = '--hypothesis-profile=seek --hypothesis-seed="$SEED" --numprocesses=2'
DEB = '"$(ls -t dist/p2pfs_*.deb | head -n 1)"'
BOOTING = ("debhelper", "debootstrap", "gcc", "iproute2", "libssl-dev", "python3-dev", "systemd-container")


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


STEPS = (
    Step("package", Needs(BOOTING, root=True), [f"make deb && devtools/systemd.sh {DEB}"]),
    Step("minio", Needs(programs=["minio"]), [f"{PYTHON} devtools.differential"]),
    Step("lowest", CI, [
        f"{PYTHON} devtools.dependencies lowest {STRICT} --numprocesses=4 {tests}"
        for tests in ("tests/unit tests/contract tests/wire tests/sim tests/fault", "--greenlets")
    ]),
    Step("fuzz", Needs(extras=["fuzz"]), [f"{PYTHON} devtools.fuzz --minutes=5"]),
    Step("image", Needs(
        ["buildah", "containernetworking-plugins", "debootstrap", "iproute2", "iptables", "openssl", "podman", "runc"],
        ["docker-compose", "etcd", "helm", "kube-apiserver", "kube-controller-manager"], root=True,
    ), [
        f'make image && {PYTHON} devtools.image_test "$(ls -t dist/p2pfs_*.oci.tar | head -n 1)"',
    ]),
    Step("properties", Needs(), [
        f"{PYTEST} {SEEK} -m 'hypothesis and not slow'", f"{PYTEST} {SEEK} --greenlets tests/green",
    ]),
    Step("chaos", CI, [f'{PYTHON} devtools.chaos --netns --seed="$SEED"{more}' for more in ("", " --parity=4+2")]),
    Step("kills", Needs(), [
        f'{PYTHON} devtools.kills --seed="$SEED" {more}' for more in ("--rounds=200", "--rounds=50 --parity=2+1")
    ]),
    Step("accidents", Needs(root=True), [f"{PYTHON} devtools.accidents --first={it} --seeds=10" for it in (0, 10)]),
    Step("manual", Needs(BOOTING, ["node", "npm"], root=True), [f"make deb && {PYTHON} devtools.manual_test {DEB}"]),
    Step("damage", Needs(), [f"DAMAGE_CASES=all {PYTEST} --numprocesses=4 tests/cluster/trouble/damage"], 3 * 3600),
    # One test at a time, since several of them measure latency or use every core.
    Step("slow", Needs(
        (*CI.debian, "chromium", "chromium-driver", "ffmpeg", "fio", "restic", "rsync", "s3cmd", "s3fs", "wrk"),
        (*CI.programs, "aws", "caddy", "garage", "mc", "minio", "nginx", "node", "npm", "prometheus", "rclone",
         "s5cmd", "tofu", "weed"),
        ["api"], root=True, environments=["s3fs-2023"],
    ), [f"{PYTEST} -m 'slow and not released'"], 3 * 3600),
)
