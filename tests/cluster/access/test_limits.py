"""Two people with a project each: every ordinary job within one's own, and every way to the other's content."""

import contextlib
import hashlib
import io
import json
import random
import re
import shutil
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import fsspec
import pytest

from devtools.harness.all_verbs import VERBS, send_raw
from devtools.harness.cluster import CLI, Cluster, free_port, run, wait_until
from p2pfs import Client, errors
from p2pfs.access.verbs import LIMIT
from p2pfs.client.rpc.request_stream import open_request
from p2pfs.client.upload import send
from p2pfs.formats.delta import FileRanges
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.cid import CID, DAG_JSON, DAG_PB, RAW
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.gateway.api.dispatch import ROUTES
from p2pfs.gateway.router import MOUNTS
from p2pfs.pins import delta_verbs, gateway_verbs, verbs
from p2pfs.protocol import arguments, block_batch
from p2pfs.protocol.limits import Limit
from tests.cluster.http.http_client import HttpResponse, http_request
from tests.cluster.mount.mounts import mounted

SECRET = b"bob's secret"
BIG = random.Random(1).randbytes(3 << 20)
NOWHERE = CID(RAW, b"\x12\x20" + bytes(32))
HOUR = 3600


def write_tree(root: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def read_tree(root: Path) -> dict[str, bytes]:
    return {str(it.relative_to(root)): it.read_bytes() for it in root.rglob("*") if it.is_file()}


def files_of(seed: str) -> dict[str, bytes]:
    """Small files in nested folders, and one of several leaves."""
    small = {f"d{it % 3}/e{it % 2}/{it}": f"{seed} {it}".encode() for it in range(30)}
    return small | {"deep/er/big": random.Random(seed).randbytes(3 << 20)}


class Site(NamedTuple):
    nodes: Cluster
    admin: Client
    alice: Client
    bob: Client
    token: str
    """Alice's."""
    foreign: dict[str, CID]
    """Bob's CIDs, of each kind. He has just read them all, so the node remembers them."""

    def client(self, name: str, number: int = 0) -> Client:
        return Client(self.nodes[number].address, tls_dir=self.nodes.folder / name)

    def cli(self, *args: str) -> Any:
        return run(CLI, f"--node={self.nodes[0].address}", f"--tls-dir={self.nodes.folder / 'alice'}", *args)

    def http(self, path: str, method: str = "GET", body: Any = None, token: str = "") -> HttpResponse:
        url = f"http://{self.nodes[0].options['gateway.listen']}{path}"
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        return http_request(url, method, data, Authorization=f"Bearer {token or self.token}")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    nodes = Cluster(folder := tmp_path_factory.mktemp("limits"), 2, cluster__replicas="2", cluster__write_quorum="2")
    nodes[0].options["gateway.listen"] = f"127.0.0.1:{free_port()}"
    with nodes, Client(nodes[0].control) as admin:
        nodes[0].cli("grant", "--write=nlp/", "--read=datasets/", "--read=team/a", "-o", str(folder / "alice"), "alice")
        admin.grant("bob", folder / "bob", write="vision", expires_s=HOUR)
        alice, bob = (Client(nodes[0].address, tls_dir=folder / it) for it in ("alice", "bob"))
        admin.store(write_tree(folder / "set", files_of("set")), name="datasets/set")
        admin.store(write_tree(folder / "team", {"a/hidden": SECRET}), name="team")
        for name in ("nlp2", "nlp-x/y", ""):
            admin.store(io.BytesIO(SECRET + name.encode()), name=name)
        admin.create_bucket("vision-bucket")
        in_bucket = admin.store(io.BytesIO(SECRET + b"3"), name="s3://vision-bucket/key").cid
        root = bob.store(write_tree(folder / "his", {"sub/small": SECRET, "sub/big": BIG}), name="vision/tree").cid
        foreign = {"root": root, "file": bob.store(io.BytesIO(SECRET), name="vision/file").cid, "object": in_bucket}
        foreign |= {it.name: it.cid for it in bob.ls(root, recursive=True)}
        foreign["removed"] = bob.store(io.BytesIO(SECRET + b"old"), name="vision/old").cid
        bob.remove("vision/old")
        alice.store(write_tree(folder / "hers", files_of("hers")), name="nlp/tree")
        with alice, bob:
            site = Site(nodes, admin, alice, bob, alice.token(expires_s=HOUR).token, foreign)
            everything = admin.token(role="admin", expires_s=HOUR).token
            for cid in foreign.values():  # fills the gateway's caches
                assert site.http(f"/ipfs/{cid}?format=raw", token=everything).status == 200
            yield site


# --- her own work ------------------------------------------------------------------------------------

def test_she_stores_and_gets_a_tree_and_moves_only_its_changes(site: Site, tmp_path: Path) -> None:
    alice, files = site.alice, files_of("work")
    first = alice.store(source := write_tree(tmp_path / "source", files), name="nlp/work")
    with site.client("alice", 1) as other:
        assert read_tree(other.get("nlp/work", tmp_path / "copy")) == files
        files["deep/er/big"] = b"shifted" + files["deep/er/big"]
        second = alice.store(write_tree(source, files | {"new": b"new"}), name="nlp/work")
        assert second.reused_bytes > 0.99 * second.size
        updated = other.get("nlp/work", tmp_path / "copy", update=True)
    assert read_tree(tmp_path / "copy") == files | {"new": b"new"}
    assert updated.fetched_bytes < 100_000
    assert [it.path for it in alice.diff(first.cid, "nlp/work")] == ["deep/er/big", "new"]
    assert [it.cid for it in alice.versions("nlp/work")] == [second.cid, first.cid]
    shutil.move(source / "deep/er/big", source / "moved")
    with site.client("alice", 1) as other:
        assert other.store(source, name="nlp/work").new_bytes < 1000


def test_she_reads_by_every_kind_of_ref(site: Site) -> None:
    alice, data = site.alice, b"by any name"
    stored = alice.store(io.BytesIO(data), name="nlp/refs")
    date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 100))
    for ref in ("nlp/refs", stored.cid, f"sha256:{stored.sha256}", str(stored.cid)[:16], f"nlp/refs@{date}"):
        assert b"".join(alice.read(ref)) == data
    listed = {it.name: it.cid for it in alice.ls("datasets/set", recursive=True) if it.type == "file"}
    assert {name: b"".join(alice.read(cid)) for name, cid in listed.items()} == files_of("set")
    assert b"".join(alice.read(f"{alice.stat('datasets/set').cid}/d0/e0/0")) == b"set 0"


def test_she_prunes_removes_and_restores(site: Site) -> None:
    alice = site.alice
    alice.store(io.BytesIO(BIG[1:]), name="nlp/model")
    with alice.open("nlp/model") as old:
        cid = alice.store(io.BytesIO(b"newer"), name="nlp/model", keep=1, expires_s=HOUR).cid
        assert old.read() == BIG[1:]
    assert [it.cid for it in alice.versions("nlp/model")] == [cid]
    assert alice.stat("nlp/model").expires
    assert [it.name for it in alice.remove("*/mode?", patterns=True)] == ["nlp/model"]
    assert "nlp/model" in [it.name for it in alice.removed()]
    assert [it.cid for it in alice.restore("nlp/model")] == [cid]


def test_she_copies_a_dataset_by_car_and_without_sending_it(site: Site) -> None:
    site.alice.export_car("datasets/set", file := io.BytesIO())
    (root,) = site.alice.import_car(io.BytesIO(file.getvalue()), name="nlp/imported").roots
    copy = site.alice.store(site.nodes.folder / "set", name="nlp/copy", like="datasets/set")
    assert (copy.cid, copy.new_bytes) == (root.cid, 0)
    assert {it.name for it in site.alice.remove(root.cid)} == {"nlp/imported", "nlp/copy"}
    with pytest.raises(errors.Forbidden, match="datasets/set"):
        site.alice.remove(root.cid)


def test_she_encrypts(site: Site, tmp_path: Path) -> None:
    link = site.alice.store(site.nodes.folder / "hers", name="nlp/sealed", encrypt="link").link
    assert link and read_tree(site.alice.get(link, tmp_path / "out")) == files_of("hers")
    with pytest.raises(errors.NotFound):
        site.bob.get(link, tmp_path / "his")


def test_the_command_line(site: Site, tmp_path: Path) -> None:
    file = str(write_tree(tmp_path, {"file": b"typed"}) / "file")
    for words in (
        f"store --keep=7 --name=nlp/typed {file}", "ls", "ls nlp/tree", "ls --versions nlp/typed", "stat nlp/tree",
        "cat nlp/typed", f"diff nlp/typed {file}", "rm nlp/typed", "ls --removed", "restore nlp/typed", "peers", "web",
        "--json token --read=nlp/a --write=nlp/b --write=nlp/c",
    ):
        done = site.cli(*words.split())
        assert done.returncode == 0, (words, done.stderr)
        assert "vision" not in done.stdout + done.stderr
    assert json.loads(done.stdout).items() >= {"read": ["nlp/a/"], "write": ["nlp/b/", "nlp/c/"]}.items()
    done = site.cli("store", file)
    assert done.returncode == 9
    assert "you may not change 'file': you may only read datasets/, team/a/ and write nlp/" in done.stderr


def test_her_mount(site: Site, tmp_path: Path) -> None:
    with mounted(site.nodes[1].address, root := tmp_path / "mount", f"--tls-dir={site.nodes.folder / 'alice'}"):
        assert sorted(it.name for it in (root / "pins").iterdir()) == ["datasets", "nlp"]
        assert read_tree(root / "pins/nlp/tree") == files_of("hers")
        assert [*(root / "buckets").iterdir(), *(root / "cid").iterdir()] == []
        assert not (root / "cid" / str(site.foreign["root"])).exists()
        assert not (root / "pins/vision").exists()


def test_a_laptop_that_writes_everything_removes_but_does_not_administer(site: Site) -> None:
    site.admin.grant("laptop", site.nodes.folder / "laptop", write="*", expires_s=HOUR)
    with site.client("laptop") as laptop:
        for data in (b"1", b"2"):
            laptop.store(io.BytesIO(data), name="laptop", keep=1)
        assert len(laptop.remove("laptop")) == 1
        assert b"".join(laptop.read(site.foreign["sub/big"])) == BIG
        assert b"".join(laptop.read("s3://vision-bucket/key")) == SECRET + b"3"
        assert laptop.status().pins
        with pytest.raises(errors.Forbidden):
            laptop.grant("more", site.nodes.folder / "more", role="admin", expires_s=HOUR)


# --- his content -------------------------------------------------------------------------------------

def refusal(call: Callable[[], object], *hidden: object) -> str:
    """Return the error, without the words that the caller has given."""
    with pytest.raises((errors.NotFound, errors.Forbidden)) as caught:
        call()
    text = str(caught.value).partition(" is not a valid CID")[0]  # the rest depends only on the spelling
    return f"{type(caught.value)} {re.sub('|'.join(re.escape(str(it)) for it in hidden if it), '', text)}"


def ways_by_ref(client: Client, ref: str) -> list[Callable[[], object]]:
    file = FileRanges(ref, [(0, 5)], 512)
    by_ref = verbs.STAT, verbs.RESOLVE, verbs.LIST, verbs.NOTES, verbs.EXPORT, verbs.UNPIN, verbs.RESTORE
    requests: list[tuple[Any, Any]] = [
        *((it, verbs.ByRef(ref)) for it in by_ref), (verbs.READ, verbs.ReadRange(ref, 0, None)),
        (verbs.VERSIONS, verbs.ByName(ref)), (delta_verbs.RANGES, file),
        (delta_verbs.CHUNKS, delta_verbs.Described([file])),
        (delta_verbs.PREVIOUS, delta_verbs.PreviousQuery("nlp/x", ref)),
        (verbs.PAGE, verbs.PageRequest(9, removed=True, ref=ref)),
    ]
    return [*(lambda it=it: client._call(*it) for it in requests), lambda: client.share(ref)]


def test_his_cids_are_like_those_that_nobody_has(site: Site) -> None:
    def errors_for(cid: CID) -> list[str]:
        raw = CID(RAW, cid.multihash)
        return [refusal(it, cid, raw) for it in (
            *ways_by_ref(site.alice, str(cid)), lambda: site.alice._call(verbs.BLOCK, verbs.ByCid(cid)),
            lambda: site.alice._call(verbs.READS, block_batch.pack_cids([raw])),
        )]

    expected = errors_for(NOWHERE)
    for cid in site.foreign.values():
        assert errors_for(cid) == expected
        assert not site.alice._call(verbs.PROVE, verbs.ProofRequest(cid, [*site.foreign.values()]))
    for is_deep in (False, True):
        asked = delta_verbs.Asked([site.alice.stat("nlp/tree").cid, *site.foreign.values()], is_deep)
        assert site.alice._call(delta_verbs.MISSING, asked).numbers == list(range(1, len(asked.cids)))


def test_his_names_are_like_those_that_nobody_has(site: Site) -> None:
    digest, short = hashlib.sha256(SECRET).hexdigest(), str(site.foreign["file"])[:16]
    for his, nobodys in (
        ("vision/file", "vision/none"), ("vision/old", "vision/odd"), ("vision/tree/sub/big", "vision/true/sub/big"),
        ("nlp2", "nlp3"), ("team/a/hidden", "team/a/absent"), (f"sha256:{digest}", f"sha256:{'0' * 64}"),
        ("vision/file@2099-01-01Z", "vision/none@2099-01-01Z"), (short, str(NOWHERE)[:16]), ("vision/", "vinson/"),
        ("s3://vision-bucket/key", "s3://vision-bucker/key"), ("vision-bucket/key", "vision-bucker/key"),
    ):
        found, expected = (
            [refusal(it, ref, ref.partition("/")[0], ref.rpartition(":")[2]) for it in ways_by_ref(site.alice, ref)]
            for ref in (his, nobodys)
        )
        assert found == expected, his


def test_no_listing_has_his_names(site: Site) -> None:
    alice = site.alice
    names = [it.name for rows in (alice.pins(), alice.pins(pattern="*"), alice.names(), alice.removed()) for it in rows]
    assert {it.partition("/")[0] for it in (*names, *alice.complete(""))} == {"nlp", "datasets"}
    assert [it.name for it in alice._call(verbs.FOLDER, verbs.FolderRequest()).entries] == ["datasets/", "nlp/"]
    assert alice._call(verbs.PAGE, verbs.PageRequest(9, name="")).pins == ()
    assert list(alice.buckets()) == []
    assert {(it.used, it.free) for it in alice.peers()} == {(None, None)}
    with pytest.raises(errors.NotFound):
        alice._call(verbs.FOLDER, verbs.FolderRequest("vision-bucket"))


def test_equal_content_tells_nothing_and_stays_his(site: Site) -> None:
    for dry_run in (True, False):
        stored = site.alice.store(site.nodes.folder / "his", name="nlp/same", dry_run=dry_run)
        assert (stored.cid, stored.new_bytes, stored.new_blocks) == (site.foreign["root"], stored.size, stored.blocks)
    assert site.alice.stat(stored.cid).pins == ["nlp/same"]
    site.alice.export_car("nlp/same", file := io.BytesIO())
    imported = site.alice.import_car(io.BytesIO(file.getvalue()), name="nlp/same")
    assert imported.new_blocks == imported.blocks
    assert [it.name for it in site.alice.remove(stored.cid)] == ["nlp/same"]
    assert site.bob.stat(stored.cid).pins == ["vision/tree"]


def test_an_import_without_writes_does_not_tell_what_he_has(site: Site) -> None:
    for data in (SECRET, b"nobody's"):
        cid, alice = CID(RAW, b"\x12\x20" + hashlib.sha256(data).digest()), site.alice
        file, options = car.header([cid]) + car.frame(cid, data) + data, verbs.StoreOptions("nlp/dry", dry_run=True)
        with pytest.raises(errors.UsageError, match="dry_run"):
            send.import_car(alice._calls, io.BytesIO(file), options, alice._deadline(), None)


def secret_of_bob(site: Site) -> tuple[CID, CID]:
    """Return a directory and a file in it that no other test gives to Alice."""
    tree = write_tree(site.nodes.folder / "private", {"file": b"never hers"})
    return site.bob.store(tree, name="vision/private").cid, site.bob.stat("vision/private/file").cid


@pytest.mark.parametrize("kind", ["SAME", "ENTRIES", "COPY"])
def test_a_store_cannot_name_his_content(site: Site, kind: str) -> None:
    def store(client: Client, name: str) -> None:
        with open_request(client._calls, verbs.STORE, verbs.StoreOptions(name), client._deadline(), None) as out:
            out.buffer_record("DIR", b"-")
            if kind == "SAME":
                out.buffer_record("SAME", b"x", file)
            elif kind == "ENTRIES":
                out.buffer_record("ENTRIES", directory, body=b"")
            else:
                out.buffer_record("FILE", b"x")
                out.buffer_record("COPY", file, 0, 5)
                out.buffer_record("END")
            out.buffer_record("END")
            out.end()

    directory, file = secret_of_bob(site)
    store(site.bob, "vision/named")
    with pytest.raises(errors.Stale, match="is not pinned where you may read"):
        store(site.alice, "nlp/named")
    assert not site.alice.exists("nlp/named")


def test_a_block_that_links_to_his_content_opens_nothing(site: Site) -> None:
    alice, (directory, file) = site.alice, secret_of_bob(site)
    link, ((cid, block),) = build_directory([DirEntry(b"loot", file, 10)], profile("fixed-1MiB", "sha2-256"))
    for data in (car.header([cid]) + car.frame(cid, block) + block, car.header([directory]), car.header([file])):
        with pytest.raises(errors.Forbidden, match="the CAR lacks the block"):
            alice.import_car(io.BytesIO(data), name="nlp/loot")
    as_file = alice.store(io.BytesIO(block), name="nlp/loot").cid
    assert as_file.multihash == link.cid.multihash
    assert alice._call(verbs.BLOCK, verbs.ByCid(as_file)) == block
    assert block in alice._call(verbs.READS, block_batch.pack_cids([as_file]))
    inline = CID(DAG_PB, bytes([0, len(block)]) + block)
    for ref in (f"{cid}/loot", f"{inline}/loot", file):
        with pytest.raises(errors.Unproven):
            b"".join(alice.read(ref))
    assert not alice._call(verbs.PROVE, verbs.ProofRequest(file, [cid, as_file, inline]))


def test_a_car_is_checked_under_each_codec_that_a_block_is_linked_with(site: Site) -> None:
    both = b"\n{" + f'"loot":{{"/":"{secret_of_bob(site)[1]}"}}}}'.encode().ljust(ord("{"))  # dag-pb, and JSON
    multihash = b"\x12\x20" + hashlib.sha256(both).digest()
    entries = [DirEntry(b"a", CID(DAG_PB, multihash), 1), DirEntry(b"b", CID(DAG_JSON, multihash), 1)]
    _, ((root, block),) = build_directory(entries, profile("fixed-1MiB", "sha2-256"))
    data = car.header([root]) + car.frame(root, block) + block + car.frame(entries[0].cid, both) + both
    with pytest.raises(errors.Forbidden, match="the CAR lacks the block"):
        site.alice.import_car(io.BytesIO(data), name="nlp/both")


@pytest.mark.parametrize("name", ["vision/x", "nlp2", "datasets/set", "team/a/x", "", "s3://vision-bucket/new"])
def test_she_writes_nowhere_else(site: Site, name: str) -> None:
    for dry_run in (False, True):
        with pytest.raises(errors.Forbidden):
            site.alice.store(io.BytesIO(b"x"), name=name, dry_run=dry_run)
    with pytest.raises(errors.Forbidden):
        site.alice.import_car(io.BytesIO(car.header([])), name=name)


def test_a_writer_of_a_path_cannot_replace_what_others_read_in_its_directory(site: Site) -> None:
    site.admin.grant("carol", site.nodes.folder / "carol", write="team/a/", expires_s=HOUR)
    path = "team/a/hidden"
    with site.client("carol") as carol:
        for options in ({}, {"append": True}):
            with pytest.raises(errors.Forbidden):
                carol.store(io.BytesIO(b"hers"), name=path, **options)
        with pytest.raises(errors.Forbidden):
            fsspec.filesystem("p2pfs", address=carol.address, tls_dir=site.nodes.folder / "carol").pipe(path, b"hers")
        site.admin.rename("team", "aside")
        carol.store(io.BytesIO(b"hers"), name=path)
        carol.remove(path)
        site.admin.rename("aside", "team")
        for change in (lambda: carol.restore(path), lambda: carol.rename(path, "team/a/other")):
            with pytest.raises(errors.Forbidden):
                change()
    assert b"".join(site.admin.read(path)) == SECRET


def test_her_links_to_guesses_do_not_tell_what_he_has_stored(site: Site) -> None:
    links = []
    for number, guess in enumerate((b"wrong", SECRET, b"also wrong")):
        links.append(site.alice.share(site.alice.store(io.BytesIO(guess), name=f"nlp/guess-{number}").cid))
        assert http_request(links[-1].url).status == 200
        site.alice.remove(f"nlp/guess-{number}")
    assert [http_request(link.url).status for link in links] == [404] * 3


def test_what_she_may_only_read_stays(site: Site) -> None:
    alice = site.alice
    site.admin.store(io.BytesIO(b"withdrawn"), name="datasets/gone")
    site.admin.remove("datasets/gone")
    for call in (
        lambda: alice.remove("datasets/set"), lambda: alice.remove("datasets/set", dry_run=True),
        lambda: alice.rename("datasets/set", "nlp/taken"), lambda: alice.rename("nlp/tree", "datasets/tree"),
        lambda: alice.remove("datasets/*", patterns=True), lambda: alice.restore("datasets/gone"),
        lambda: alice.restore("datasets/gone", dry_run=True), lambda: alice.share("datasets/set"),
    ):
        with pytest.raises(errors.Forbidden):
            call()


def test_her_access_ends_with_the_trash_although_he_keeps_the_content(site: Site, tmp_path: Path) -> None:
    tree = write_tree(tmp_path, {"file": b"once hers"})
    root, _ = site.alice.store(tree, name="nlp/lent").cid, site.bob.store(tree, name="vision/lent")
    file = site.alice.stat("nlp/lent/file").cid
    site.admin.remove("nlp/lent")
    assert b"".join(site.alice.read(file)) == b"once hers"
    site.nodes[0].cli("gc", "--empty-trash")
    for cid in (file, root):
        with pytest.raises(errors.Unproven):
            b"".join(site.alice.read(cid))
    for ref in ("nlp/lent", root):
        with pytest.raises(errors.NotFound, match="no longer in the trash"):
            site.alice.restore(ref)
    with as_gateway(site) as gateway, pytest.raises(errors.NotFound, match="no such version"):
        gateway._call(gateway_verbs.REPIN, gateway_verbs.RepinRequest("nlp/lent", "admin", version=root))


def test_tokens_and_links_reach_no_further_and_end_no_later(site: Site) -> None:
    bob, ends = site.bob, time.time() + HOUR
    wanted: Any
    for wanted in ({"role": "read"}, {"read": "*"}, {"read": "nlp"}, {"write": ["vision", "vision2"]}):
        with pytest.raises(errors.Forbidden):
            bob.token(expires_s=HOUR, **wanted)
    narrow, link = bob.token(write="vision/other", expires_s=9 * HOUR), bob.share("vision/", expires_s=9 * HOUR)
    assert max(narrow.expires, link.expires) <= ends
    assert http_request(f"{link.url}tree/sub/small").body == SECRET
    assert [it.id for it in bob.shares()] == [link.id]
    assert site.http("/api/v1/shares", token=narrow.token).body == b"[]"
    assert site.http("/api/v1/shares", "POST", {"ref": "vision/file"}, narrow.token).status == 404
    assert link.id not in [it.id for it in site.alice.shares()]
    with pytest.raises(errors.NotFound):
        site.alice.revoke_share(link.id)
    with pytest.raises(errors.Forbidden):
        site.alice.shares(token=site.admin.token(role="admin", expires_s=HOUR).token)
    site.admin.grant("deep", site.nodes.folder / "deep", write="vision/tree", expires_s=HOUR)
    with site.client("deep") as deep, pytest.raises(errors.Forbidden):
        deep.share("vision/")
    site.admin.grant("store", site.nodes.folder / "store", role="store", expires_s=HOUR)
    with site.client("store") as store, pytest.raises(errors.Forbidden, match="remove"):
        store.token(write="nlp", expires_s=HOUR)


# --- the tables --------------------------------------------------------------------------------------

ADMITTED_VERBS = (
    "HELLO PEERS TOKEN SHARES STORE IMPORT PREVIOUS MISSING CHUNKS RANGES READ READS BLOCK PROVE EXPORT RESOLVE STAT "
    "LIST NOTES PINS PAGE VERSIONS FOLDER UNPIN REMOVE RESTORE LOOKUP PUTPINS DU CHANGES FIND RENAME OFFLINE"
)
ADMITTED_FROM_GATEWAYS = "SEND BROWSE REPIN UNPINS"
ADMITTED_ROUTES = (
    "pins versions/{name} stat/{ref} ls/{ref} files/{ref} restore/{ref} import folder file content archive history "
    "delete recover move shares shares/{id} du find"
)


@contextlib.contextmanager
def as_gateway(site: Site) -> Iterator[Client]:
    with Client(site.nodes[0].control) as client:
        client._calls.pool.limit = Limit.of([], ["nlp"])
        yield client


def test_every_other_verb_is_refused(site: Site) -> None:
    def admitted(client: Client) -> set[str]:
        found = set(VERBS)
        for name, verb in VERBS.items():
            words = [samples.get(kind, kind.name.split("|")[0]) for _, kind in verb.args]
            try:
                send_raw(client, name, *words, body=None if verb.max_body is None else b"")
            except errors.P2pfsError as error:
                found -= {name} if re.match(f"({name}|this) (needs|is for)", str(error)) else set()
        return found

    samples = {arguments.INT: 1, arguments.OPTIONAL_INT: 1, arguments.CID_WORD: NOWHERE, arguments.MODE: "check"}
    assert admitted(site.alice) == set(ADMITTED_VERBS.split())
    with as_gateway(site) as gateway:
        assert admitted(gateway) == set(f"{ADMITTED_VERBS} {ADMITTED_FROM_GATEWAYS}".split())


def test_the_node_keeps_a_gateway_to_the_limit(site: Site) -> None:
    scan, file = gateway_verbs.Scan("", 9), secret_of_bob(site)[1]
    requests: list[tuple[Any, Any]] = [
        (LIMIT, Limit(write=("*",))), (gateway_verbs.BROWSE, gateway_verbs.BrowseRequest(scan, "vision-bucket")),
        (gateway_verbs.REPIN, gateway_verbs.RepinRequest("nlp/tree", "admin", changes=[("loot", file)])),
        (gateway_verbs.UNPINS, gateway_verbs.UnpinRequest([("vision/file", None)], dry_run=False)),
    ]
    with as_gateway(site) as gateway:
        for request in requests:
            with pytest.raises((errors.Forbidden, errors.Unproven)):
                gateway._call(*request)


def test_every_other_route_is_refused(site: Site) -> None:
    def is_admitted(path: str, method: str = "GET") -> bool:
        return b"this token may only" not in site.http(path, method, None if method == "GET" else b"").body

    admitted = {it.path for it in ROUTES if is_admitted(f"/api/v1/{re.sub('{.*}', 'x', it.path)}", it.method)}
    assert admitted == set(ADMITTED_ROUTES.split())
    assert {it.path for it in MOUNTS if is_admitted(it.path)} == {
        "/ipfs/", "/pins/", "/share/", "/api/", "/login", "/logout", "/healthz", "/readyz", "/pages/", "/",
    }


# --- HTTP --------------------------------------------------------------------------------------------

def test_her_work_over_http(site: Site) -> None:
    def ok(path: str, method: str = "GET", body: Any = None) -> bytes:
        response = site.http(path, method, body)
        assert response.status in (200, 201), (path, response.body)
        return response.body

    def folder(path: str) -> tuple[bool, list[str]]:
        page = json.loads(ok(f"/api/v1/folder?path={path}"))
        return page["writable"], [it["name"] for it in page["rows"]]

    files, root = files_of("set"), site.alice.stat("datasets/set").cid
    by_name = (f"{it}datasets/set" for it in ("/pins/", "/api/v1/files/", "/api/v1/content?path="))
    for base in (f"/ipfs/{root}", *by_name):
        assert [ok(f"{base}/{it}") for it in ("deep/er/big", "d0/e0/0")] == [files["deep/er/big"], files["d0/e0/0"]]
    assert files["d1/e1/1"] in ok(f"/ipfs/{root}?format=car")
    assert b"deep" in ok(f"/ipfs/{root}/")
    with tarfile.open(fileobj=io.BytesIO(ok("/api/v1/archive?path=datasets/"))) as tar:
        assert sum(it.size for it in tar) == sum(map(len, files.values()))
    assert folder("") == (False, ["datasets", "nlp"])
    assert folder("datasets/set/deep/") == (False, ["er"])
    site.alice.store(site.nodes.folder / "hers", name="nlp/web/dir")
    ok("/api/v1/files/nlp/web/a", "PUT", b"a")
    ok("/api/v1/content?path=nlp/web/dir/added", "PUT", b"added")
    ok("/api/v1/move", "POST", {"paths": ["nlp/web/a"], "to": "nlp/web/", "name": "b"})
    ok("/api/v1/move", "POST", {"paths": ["nlp/web/dir/added"], "to": "nlp/web/dir/d0/"})
    assert ok("/pins/nlp/web/dir/d0/added") == b"added"
    ok("/api/v1/delete", "POST", {"paths": ["nlp/web/b", "nlp/web/dir/deep/"]})
    assert folder("nlp/web/") == (True, ["dir"])
    ok("/api/v1/recover", "POST", {"paths": ["nlp/web/b"]})
    assert len(json.loads(ok("/api/v1/history?path=nlp/web/dir/"))["rows"]) == 4
    assert http_request(json.loads(ok("/api/v1/shares", "POST", {"ref": "nlp/web/b"}))["url"]).body == b"a"
    ok("/api/v1/files/nlp/web/b", "DELETE")
    assert b'data-scope="names"' in ok("/")
    fresh = site.admin.token(write="new/project", expires_s=HOUR).token
    assert json.loads(site.http("/api/v1/folder?path=new/", token=fresh).body)["rows"][0]["path"] == "new/project/"


def test_http_has_no_way_to_his_content(site: Site) -> None:
    directory, file = secret_of_bob(site)
    for token in (site.admin.token(role="read", expires_s=HOUR).token, site.bob.token(expires_s=HOUR).token):
        for path in (f"/ipfs/{file}", f"/ipfs/{directory}?format=car", f"/ipfs/{directory}/file"):  # fills the caches
            assert b"never hers" in site.http(path, token=token).body
    for ref in (file, directory, f"{directory}/file", "vision/private/file", "s3://vision-bucket/key"):
        path = quote(str(ref) if str(ref).startswith(("vision", "s3")) else f"ipfs://{ref}")
        for url in (
            *(f"/ipfs/{ref}{it}" for it in ("", "/", "?format=raw", "?format=car", "?format=tar")), f"/pins/{ref}",
            *(f"/api/v1/{it}/{ref}" for it in ("files", "stat", "ls", "versions")), f"/api/v1/content?path={path}",
            f"/api/v1/content?path=nlp/tree/file&version={directory}",
        ):
            assert site.http(url).status >= 400, url
    for url in ("pins", "folder?search=i", "folder?removed=true", "folder?path=vision/", "folder?path=s3://"):
        response = site.http(f"/api/v1/{url}")
        assert response.status == 200
        assert not re.search(rb"vision[/-]\w|nlp2|ipfs:", response.body), url
    for method, url, body in (
        ("PUT", "files/vision/new", b"x"), ("PUT", "content?path=datasets/set/new", b"x"),
        ("PUT", "content?path=s3://vision-bucket/new", b"x"), ("DELETE", "files/datasets/set", None),
        ("POST", "delete", {"paths": ["datasets/"]}), ("POST", "delete", {"paths": ["datasets/set/d0/"]}),
        ("POST", "move", {"paths": ["nlp/tree/"], "to": "vision/"}),
        ("POST", "move", {"paths": ["datasets/set/"], "to": "nlp/"}),
    ):
        assert site.http(f"/api/v1/{url}", method, body).status == 403, (url, body)
    recovery = {"paths": ["nlp/tree/file"], "version": str(directory)}
    assert site.http("/api/v1/recover", "POST", recovery).status >= 400


# --- another node ------------------------------------------------------------------------------------

def test_a_get_needs_no_branch_from_the_node_that_is_in_the_users_cache(site: Site, tmp_path: Path) -> None:
    files = files_of("cached")
    site.admin.store(write_tree(tmp_path / "source", files), name="datasets/cached")
    shutil.rmtree(site.admin.get("datasets/cached", tmp_path / "copy"))  # the cache goes by the target's path
    with site.client("alice", 1) as alice:
        assert read_tree(alice.get("datasets/cached", tmp_path / "copy")) == files


def test_reads_below_a_root_go_on_at_a_node_that_has_never_seen_them(site: Site, tmp_path: Path) -> None:
    files, nodes = files_of("failover"), site.nodes
    site.alice.store(write_tree(tmp_path / "a", files), name="nlp/failover")
    with site.client("alice", 1) as alice:
        listed = {it.name: it.cid for it in alice.ls("nlp/failover", recursive=True)}
        with alice.open("nlp/failover/deep/er/big") as file:
            start = file.read(10)
            alice.store(write_tree(tmp_path / "b", {"other": b""}), name="nlp/failover", keep=1)
            nodes[1].kill()
            try:
                assert start + file.read() == files["deep/er/big"]
                assert b"".join(alice.read(listed["d2/e1/5"])) == files["d2/e1/5"]
                assert alice.address == nodes[0].address
            finally:
                nodes[1].start()
    wait_until(lambda: len(nodes[0].sees_alive()) == 2, 60, "the node is back")


# --- folders and p2pfs:// ----------------------------------------------------------------------------

def test_her_file_system_ends_at_her_limit(site: Site) -> None:
    def connect(number: int) -> Any:
        address, folder = site.nodes[number].address, str(site.nodes.folder / "alice")
        return fsspec.filesystem("p2pfs", address=address, tls_dir=folder, skip_instance_cache=True)

    hers, files = connect(0), {"nlp/fs/a": b"1", "nlp/fs/b": b"2"}
    hers.pipe(files)
    hers.copy("datasets/set/d0/e0/0", "nlp/fs/c")
    assert hers.cat("nlp/fs", recursive=True) == files | {"nlp/fs/c": b"set 0"}
    assert connect(1).cat(["datasets/set/d1/e1/1"]) == {"datasets/set/d1/e1/1": b"set 1"}
    assert hers.ls("") == ["datasets", "nlp"]
    for path in ("vision", "vision/file", "vision/tree/sub", "nlp2", "team/a/hidden", *map(str, site.foreign.values())):
        assert not hers.exists(path) and not hers.exists(f"{path}/sub"), path
    with pytest.raises(errors.Forbidden):
        hers.pipe({"nlp/fs/d": b"3", "vision/d": b"4"})
    assert not site.admin.exists("nlp/fs/d") and not site.admin.exists("vision/d")
    with site.alice.open("nlp/fs/e", "wb", keep=1) as file:
        file.write(BIG)
    assert len(site.alice.remove("nlp/fs/", recursive=True)) == 4


def test_du_tells_her_nothing_of_what_others_share(site: Site) -> None:
    site.alice.store(io.BytesIO(SECRET), name="nlp/du/guess")
    assert site.alice.du("nlp/du/").entries == [("nlp/du/guess", len(SECRET), 2 * len(SECRET), None)]
    assert site.admin.du("nlp/du/").total.frees == 0
    assert json.loads(site.http("/api/v1/du?prefix=nlp/du/").body)["usage"]["total"]["frees"] is None
    for prefix in ("", "vision/", "nlp2", "team/", "s3://vision-bucket", "/"):
        with pytest.raises(errors.Forbidden):
            site.alice.du(prefix)
        assert site.http(f"/api/v1/du?prefix={prefix}").status == 403
    for folder in ("vision/", "datasets/", "team", "s3://vision-bucket/"):
        with pytest.raises((errors.Forbidden, errors.NotFound)):
            site.alice.remove(folder, recursive=True)
    assert all(map(site.admin.exists, ("vision/file", "datasets/set", "team", "s3://vision-bucket/key")))
