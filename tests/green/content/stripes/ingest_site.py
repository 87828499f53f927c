"""Writes stripes to scripted members."""

from contextlib import closing
from pathlib import Path

from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from tests.green.world import ScriptedCluster

POLICY = Redundancy(4, 2)
LEAF_BYTES = 70_000


class Site(ScriptedCluster):
    def __init__(self, folder: Path, size: int) -> None:
        super().__init__(size)
        self.stripes = self.stripe_store(folder)

    def ingest(self, policy: Redundancy = POLICY, renew_s: float = 600.0) -> CodedIngest:
        return CodedIngest(
            self.stripes, policy, 2, True, local=self.local, replicator=self.replicator, buffers=self.buffers,
            profile=profile(), replicas=3, quorum=lambda: 2, renew_s=lambda: renew_s,
        )

    def store(self, leaves: list[bytes]) -> CodedIngest:
        with closing(self.ingest()) as ingest:
            for data in leaves:
                ingest.spawn("leaf", ingest.add_block, cid_of(data), memoryview(data))
            ingest.renew(lambda cid: None)
        return ingest

    def stream(self, leaves: list[bytes]) -> list[bytes]:
        with closing(Reader(self.local, self.fetcher, self.buffers, self.paced)) as streams:
            return [bytes(block) for _, block in streams.in_order(map(cid_of, leaves))]

    def stripes_of(self, ingest: CodedIngest) -> list[Stripe]:
        blocks = stripe_map.walk(self.fetcher.branch, [ingest.coding.map] if ingest.coding.map else [])
        return [stripe for _, content in blocks for stripe in content.stripes]

    def holders(self, block: bytes) -> list[str]:
        return ["me"] * self.local.store.has(block) + [id for id, it in self.peers.items() if block in it.blocks]


def cid_of(data: bytes) -> CID:
    return CID(RAW, multihash(SHA2_256, data))
