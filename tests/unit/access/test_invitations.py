"""A node's invitations: expiry, single use, restarts, and their files on disk."""

import json
import stat
import threading
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.access import invitations as module
from p2pfs.access.invitations import Invitation, Invitations
from p2pfs.net import certificates
from p2pfs.protocol.invitation import parse_token

CLUSTER = certificates.derive_authority("the cluster's secret").fingerprint
HOUR = 3600.0


class Clock:
    """The wall clock of a node."""

    def __init__(self) -> None:
        self.time = 1_800_000_000.5

    def __call__(self) -> float:
        return self.time


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    (tmp_path / "identity.pem").write_bytes(certificates.new_key())
    return tmp_path


def open_invitations(data_dir: Path, clock: Clock, *clusters: str) -> Invitations:
    invitations = Invitations(data_dir, clock)
    invitations.load(clusters or [CLUSTER])
    return invitations


def invite(node: Invitations, *, is_once: bool = False, lasts_s: float = HOUR) -> str:
    return node.invite("10.0.0.1:4801", CLUSTER, lasts_s, is_once)[1].id


def files(data_dir: Path) -> list[Path]:
    return sorted((data_dir / "invitations").iterdir())


def test_token_matches_saved_invitation(data_dir: Path, clock: Clock) -> None:
    text, saved = open_invitations(data_dir, clock).invite("10.0.0.1:4801", CLUSTER, HOUR, False)
    token = parse_token(text)
    assert (token.address, token.expires) == ("10.0.0.1:4801", 1_800_003_600)
    assert CLUSTER.startswith(token.cluster)
    assert saved.id == certificates.derive_authority(text, certificates.INVITATION).id


def test_the_secret_is_not_kept(data_dir: Path, clock: Clock) -> None:
    text, saved = open_invitations(data_dir, clock).invite("10.0.0.1:4801", CLUSTER, HOUR, True)
    key = certificates.derive_authority(text, certificates.INVITATION).key.private_bytes_raw()
    (path,) = files(data_dir)
    data = path.read_bytes()
    for secret in (text.encode(), parse_token(text).secret, parse_token(text).secret.hex().encode(), key):
        assert secret not in data
    assert b"PRIVATE" not in data
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert Invitation.from_text(saved.id, data.decode()) == saved


def test_loose_file_permissions_disable_invitation(
    data_dir: Path, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    loose, other = (invite(open_invitations(data_dir, clock)) for _ in range(2))
    path = data_dir / "invitations" / f"{loose}.pem"
    for mode in (0o620, 0o606, 0o640):
        path.chmod(mode)
        caplog.clear()
        invitations = open_invitations(data_dir, clock)
        assert invitations.context(loose) is None
        assert invitations.context(other) is not None
        assert f"chmod 600 {path}" in caplog.text
    path.chmod(0o600)
    assert open_invitations(data_dir, clock).context(loose) is not None


def test_invitation_is_valid_until_it_expires(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    id = invite(node)
    clock.time += HOUR - 1
    assert node.context(id) is not None
    node.redeem(id, "b")
    node.redeem(id, "c")
    clock.time += 1
    assert node.context(id) is None
    with pytest.raises(errors.Refused, match="expired"):
        node.redeem(id, "d")


def test_used_invitation_names_its_user(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    id = invite(node, is_once=True)
    node.redeem(id, "b at 10.0.0.2:5")
    with pytest.raises(errors.Refused, match=r"used: by b at 10\.0\.0\.2:5, 2027-01-15 08:00:00 UTC"):
        node.redeem(id, "c")


def test_only_one_concurrent_claim_succeeds(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    id = invite(node, is_once=True)
    outcomes: list[bool] = []
    begin = threading.Barrier(8)

    def claim() -> None:
        begin.wait(60)
        try:
            node.redeem(id, "b")
            outcomes.append(True)
        except errors.Refused:
            outcomes.append(False)

    threads = [threading.Thread(target=claim) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(outcomes) == [False] * 7 + [True]


@pytest.mark.parametrize("is_once", [False, True])
def test_invitation_state_survives_restart(data_dir: Path, clock: Clock, is_once: bool) -> None:
    id = invite(open_invitations(data_dir, clock), is_once=is_once)
    again = open_invitations(data_dir, clock)
    assert again.context(id) is not None
    again.redeem(id, "b")
    third = open_invitations(data_dir, clock)
    if is_once:
        with pytest.raises(errors.Refused, match="already been used: by b"):
            third.redeem(id, "c")
    else:
        third.redeem(id, "c")


def test_failed_write_does_not_consume_invitation(
    data_dir: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = open_invitations(data_dir, clock)
    id = invite(node, is_once=True)

    def full(*_: object) -> None:
        raise errors.NoSpace("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(module, "write_atomically", full)
        with pytest.raises(errors.NoSpace):
            node.redeem(id, "b")
    node.redeem(id, "b")


def test_expired_invitations_are_deleted(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    old, saved = invite(node, lasts_s=60), invite(node)
    clock.time += 61
    new = invite(node)
    assert {path.stem for path in files(data_dir)} == {saved, new}
    assert node.context(old) is None
    clock.time += 2 * HOUR
    open_invitations(data_dir, clock)
    assert not files(data_dir)


def test_secret_rotation_revokes_invitations(data_dir: Path, clock: Clock) -> None:
    other = certificates.derive_authority("another secret").fingerprint
    node = open_invitations(data_dir, clock, CLUSTER)
    id = invite(node)
    node.load([other, CLUSTER])  # during a rotation both are accepted
    assert node.context(id) is not None
    node.load([other])
    assert node.context(id) is None
    assert not files(data_dir)


def test_deleting_the_file_revokes_invitation(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    withdrawn, other = invite(node), invite(node)
    (data_dir / "invitations" / f"{withdrawn}.pem").unlink()
    node.load([CLUSTER])
    assert node.context(withdrawn) is None
    assert node.context(other) is not None


@pytest.mark.trouble
def test_open_invitations_are_limited(data_dir: Path, clock: Clock) -> None:
    node = open_invitations(data_dir, clock)
    invite(node, lasts_s=60)
    for _ in range(module.MAX_OPEN - 1):
        invite(node)
    with pytest.raises(errors.Refused, match="are open already"):
        invite(node)
    clock.time += 60
    invite(node)


@pytest.mark.parametrize("lasts_s", [0, 59, 31 * 86400.0, float("inf"), -1, float("nan")])
def test_times_out_of_range_are_refused(data_dir: Path, clock: Clock, lasts_s: float) -> None:
    with pytest.raises(errors.UsageError, match="30 days"):
        invite(open_invitations(data_dir, clock), lasts_s=lasts_s)


@pytest.mark.parametrize("damage", [
    lambda text: "", lambda text: "{}\n" + text.partition("\n")[2], lambda text: "x" + text,
    lambda text: text[:-60], lambda text: text.partition("\n")[0], lambda text: text.replace("BEGIN", "BEGUN"),
    lambda text: "[" * 10000, lambda text: json.dumps({"expires": "x"}) + "\n", lambda text: "é",
])
def test_a_damaged_file_costs_its_invitation_only(
    data_dir: Path, clock: Clock, damage: object, caplog: pytest.LogCaptureFixture
) -> None:
    node = open_invitations(data_dir, clock)
    bad, good = invite(node), invite(node)
    path = data_dir / "invitations" / f"{bad}.pem"
    assert callable(damage)
    path.write_text(damage(path.read_text()))
    node.load([CLUSTER])
    assert node.context(bad) is None
    assert node.context(good) is not None
    assert bad in caplog.text


def test_new_identity_invalidates_invitations(data_dir: Path, clock: Clock) -> None:
    id = invite(open_invitations(data_dir, clock))
    (data_dir / "identity.pem").write_bytes(certificates.new_key())
    assert open_invitations(data_dir, clock).context(id) is None


def test_temporary_files_are_removed(data_dir: Path, clock: Clock) -> None:
    id = invite(open_invitations(data_dir, clock))
    (data_dir / "invitations" / "x.pem.temp").write_text("half")
    assert open_invitations(data_dir, clock).context(id) is not None
    assert len(files(data_dir)) == 1
