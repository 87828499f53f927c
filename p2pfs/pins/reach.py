"""Decides which CIDs a limited caller may read (docs/internals/TRUST.md#cids-within-a-limit).

**Invariant.** A CID is readable only if it is the root of a pin within the limit, or this node has itself followed
links from such a root to it. The codec is part of a CID: a file whose bytes look like a directory opens nothing.
"""

import collections
import contextlib
import hashlib
import itertools
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, code_of
from p2pfs.protocol.limits import Limit
from p2pfs.repair import trash

GENERATION = 200_000
"""A node remembers at least so many blocks, and at most twice as many, at 130 bytes each."""
MIN_AHEAD, MAX_AHEAD = 1000, GENERATION // 2
"""A search goes on for as long as it has taken, within these bounds: a download needs the next blocks soon."""
MAX_BEHIND = GENERATION // 4
"""Of the blocks that a search has passed. One search must not displace what the last has proven for the same batch."""
MAX_PREVIOUS_BLOCKS, MAX_PREVIOUS_BRANCHES = GENERATION // 2, 2000
"""How much of its previous version a store can reuse wherever it has moved."""
_BLOCKS_PER_TURN = 1000
_SENT = CID(RAW, b"")
"""Stands for the root of content that the caller has sent, and that has no pin yet."""


class Reach:
    """What one request may read. This base class is for a caller who may read everything."""

    def require(self, cid: CID) -> None:
        """Raise Unproven unless it is readable. The error is the same whether or not the cluster has it."""

    def readable(self, cids: Sequence[CID]) -> Sequence[CID]:
        """Return those that are."""
        return cids

    def open_blocks(self, cids: Sequence[CID]) -> None:
        """Like `require`, for blocks whose links the caller is about to see."""

    def follow_links(self, blocks: Iterable[tuple[CID, bytes]]) -> None:
        """Make readable what the blocks of `open_blocks` link to."""

    def follow(self, parent: CID, children: Sequence[CID]) -> None:
        """Make readable what the node has found below a CID that it has required, or resolved from a name."""

    def follow_version(self, root: CID) -> None:
        """Make the first blocks of a version readable, for a store that is compared with it."""

    def add_sent(self, cid: CID) -> None:
        """Make content readable that the caller has just stored without a pin."""

    def search(self, wanted: CID, roots: Sequence[CID]) -> bool:
        """Look for a CID below those of the roots that are readable, and return whether it is readable now."""
        return True


EVERYWHERE = Reach()


class Followed:
    """The root from which the node has reached each block, for all limits. It forgets what was not used for longest."""

    def __init__(self) -> None:
        self._new: dict[bytes, CID] = {}
        self._old: dict[bytes, CID] = {}

    def get(self, key: bytes) -> CID | None:
        """Return the root, if it is remembered."""
        if (root := self._new.get(key)) is None and (root := self._old.get(key)) is not None:
            self.put(key, root)
        return root

    def put(self, key: bytes, root: CID) -> None:
        """Remember the root."""
        if len(self._new) >= GENERATION:
            self._old, self._new = self._new, {}
        self._new[key] = root


class _Proof(NamedTuple):
    cid: CID
    """As it is linked or pinned."""
    root: CID


class LimitedReach(Reach):
    """The reach of a caller who may read only some names."""

    def __init__(
        self, limit: Limit, view: ReplicatedCatalog, grace_s: float, followed: Followed, load: BlockLoader,
        name_root: Callable[[CID], None],
    ) -> None:
        """`view` is the caller's catalog. `name_root` tells the caller a root that it may need for PROVE."""
        self._limit, self._view, self._grace_s, self._followed = limit, view, grace_s, followed
        self._load, self._name_root = load, name_root
        self._space = hashlib.blake2b(repr(limit).encode(), digest_size=12).digest()
        self._proofs: dict[CID, _Proof] = {}
        """Those of the last call that has checked any CIDs."""
        self._pinned = {_SENT}

    def require(self, cid: CID) -> None:
        """See `Reach.require`."""
        if (proof := self._required([cid])[0]).cid != proof.root:
            self._tell(proof.root)

    def readable(self, cids: Sequence[CID]) -> Sequence[CID]:
        """See `Reach.readable`."""
        proofs = self._prove(cids)
        return [it for it in cids if it in proofs]

    def open_blocks(self, cids: Sequence[CID]) -> None:
        """See `Reach.open_blocks`."""
        for root in dict.fromkeys(it.root for it in self._required(cids) if not it.root.is_leaf):
            self._tell(root)

    def follow_links(self, blocks: Iterable[tuple[CID, bytes]]) -> None:
        """See `Reach.follow_links`."""
        for asked, block in blocks:
            cid, root = self._proofs[asked]
            with contextlib.suppress(errors.Malformed):  # the caller finds that out too
                for child, _ in () if cid.is_leaf else dag.children(cid, block):
                    self._followed.put(self._key(child), root)

    def follow(self, parent: CID, children: Sequence[CID]) -> None:
        """See `Reach.follow`."""
        root = self._proofs[parent].root if parent in self._proofs else parent
        for child in children:
            self._followed.put(self._key(child), root)
        if children:
            self._tell(root)

    def follow_version(self, root: CID) -> None:
        """See `Reach.follow_version`."""
        branches = 0
        with contextlib.suppress(errors.P2pfsError):  # the client then sends more
            proof = self._required([root])[0]
            for block in itertools.islice(self._walk(proof.cid), MAX_PREVIOUS_BLOCKS):
                self._followed.put(self._key(block.cid), proof.root)
                if (branches := branches + block.is_branch) > MAX_PREVIOUS_BRANCHES:
                    break

    def add_sent(self, cid: CID) -> None:
        """See `Reach.add_sent`."""
        self._followed.put(self._key(cid), _SENT)

    def search(self, wanted: CID, roots: Sequence[CID]) -> bool:
        """See `Reach.search`. Raises Unavailable if it may be below a branch that is out of reach."""
        keys, failure = set(map(self._key, _forms(wanted))), None
        for proof in [] if self._prove([wanted]) else list(self._prove(roots).values()):
            try:
                for cid in self._around(keys, proof.cid):
                    self._followed.put(self._key(cid), proof.root)
            except (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed) as error:
                failure = error if isinstance(error, errors.Unavailable) else failure
            if self._remembered(wanted) and self._prove([wanted]):
                break
        if not (is_found := bool(self._prove([wanted]))) and failure is not None:
            raise failure
        return is_found

    def _around(self, keys: Container[bytes], start: CID) -> Iterator[CID]:
        """Yield the first block that has one of these keys, with those before and after it, or else nothing."""
        walk, passed = self._walk(start), collections.deque[CID](maxlen=MAX_BEHIND)
        for count, block in enumerate(walk, 1):
            passed.append(block.cid)
            if self._key(block.cid) in keys:
                yield from passed
                with contextlib.suppress(errors.P2pfsError):
                    yield from (it.cid for it in itertools.islice(walk, min(max(count, MIN_AHEAD), MAX_AHEAD)))
                return

    def _walk(self, start: CID) -> Iterator[dag.WalkedBlock]:
        for count, block in enumerate(dag.walk(self._load, start), 1):
            if not count % _BLOCKS_PER_TURN:
                green.sleep(0)
            yield block

    def _required(self, cids: Sequence[CID]) -> list[_Proof]:
        proofs = self._prove(cids)
        for cid in cids:
            if cid not in proofs:
                raise errors.Unproven(
                    f"{cid} is not pinned where you may read ({', '.join(self._limit.readable)}); for something "
                    "inside a directory, give its path"
                )
        return [proofs[it] for it in cids]

    def _prove(self, cids: Sequence[CID]) -> dict[CID, _Proof]:
        """Return the proofs of those that are readable, in order. The memory counts only while its root is pinned."""
        proofs = {cid: proof for cid in cids if (proof := self._remembered(cid))}
        self._look_up([[it] for it in {it.root for it in proofs.values()}])
        proofs = {cid: it for cid, it in proofs.items() if it.root in self._pinned}
        forms = {cid: _forms(cid) for cid in cids if cid not in proofs}
        self._look_up(list(forms.values()))
        proofs |= {cid: _Proof(it, it) for cid in forms for it in forms[cid] if it in self._pinned}
        self._proofs = {cid: proofs[cid] for cid in cids if cid in proofs}
        return self._proofs

    def _remembered(self, cid: CID) -> _Proof | None:
        if cid.is_identity and cid.is_leaf:  # it holds its content, and no link
            return _Proof(cid, _SENT)
        for form in (CID(DAG_PB, cid.multihash), cid) if cid.codec == RAW else (cid,):
            if (root := self._followed.get(self._key(form))) is not None:
                return _Proof(form, root)
        return None

    def _look_up(self, choices: list[list[CID]]) -> None:
        """Find one of each that is pinned, or else in the trash: a reader keeps a version that `keep` removes."""
        def find(open_choices: list[list[CID]], since_ms: int | None) -> list[CID]:
            return [
                root for forms in open_choices
                if (root := next((it for it in forms if self._view.catalog.is_root(it, since_ms)), None))
            ]

        for is_trash in (False, True):
            if choices := [it for it in choices if self._pinned.isdisjoint(it)]:
                since_ms = trash.start_ms(self._view, self._grace_s) if is_trash else None
                self._pinned.update(self._view.run(find, choices, since_ms))

    def _tell(self, root: CID) -> None:
        if root != _SENT:
            self._name_root(root)

    def _key(self, cid: CID) -> bytes:
        return b"%s%d %s" % (self._space, cid.codec, cid.multihash)


def _forms(cid: CID) -> list[CID]:
    """Return the CIDs that open this one: both versions of it, and for a raw one the branch that has these bytes."""
    if cid.codec not in (RAW, DAG_PB):
        return [cid]
    versions = (1, 0) if code_of(cid.multihash) == SHA2_256 else (1,)
    return list(dict.fromkeys([cid, *(CID(DAG_PB, cid.multihash, it) for it in versions)]))
