"""The route table of the API, with one entry per endpoint."""

from __future__ import annotations

from typing import Any

from p2pfs.client.answers import (
    Entry,
    Explanation,
    Imported,
    Peer,
    Placement,
    Removed,
    Restored,
    Stat,
    Stored,
    Transfer,
    Version,
)
from p2pfs.client.reports import Audited, Scrubbed, Status
from p2pfs.core.auth.rights import Right
from p2pfs.core.ipld.multihash import HASHES
from p2pfs.core.ipld.profile import CHUNKERS
from p2pfs.gateway.api import handlers
from p2pfs.gateway.api.handlers import ref_of
from p2pfs.gateway.api.table import Parameter, Question, Route, Stream
from p2pfs.gateway.common.node_client import Page

READ, STORE, ADMINISTER = Right.READ, Right.STORE, Right.ADMINISTER
MAX_PINS = 1000
REPLICAS = Parameter("replicas", int, "copies to keep, instead of the cluster's setting", least=1, most=64)
RANGE = ("Range", "only these bytes, as `bytes=0-99`")
CONDITIONS = (
    ("If-None-Match", "`*`: only when nothing has the name yet, else 412"),
    ("If-Match", "an ETag: only when the name still means that, else 412"),
    ("Content-Digest", "`sha-256=:BASE64:`, as ?sha256="),
)


def _pins(question: Question) -> Page:
    query: dict[str, Any] = {"limit": 100, **question.query}
    return question.visit.node.page(query["limit"], query.get("after") or None, query.get("name"))


ROUTES = (
    Route("GET", "status", READ, lambda asked: asked.visit.node.status(), "is anything lost, at risk or short of "
          "copies; what the node does about it", Status),
    Route("GET", "peers", READ, lambda asked: asked.visit.node.peers(), "every member of the cluster", list[Peer]),
    Route("GET", "transfers", READ, lambda asked: asked.visit.node.transfers(),
          "the stores and gets that run on this node now", list[Transfer]),
    Route("GET", "pins", READ, _pins, "what is pinned, newest first, page by page", Page, (
        Parameter("limit", int, "how many; without it 100", least=1, most=MAX_PINS),
        Parameter("after", str, "what the page before said as `next`"),
        Parameter("name", str, "only those of this name"),
    )),
    Route("GET", "versions/{name}", READ, lambda asked: asked.visit.node.versions(asked.word),
          "the pins of a name, newest first, and what each shares with the one before it", Stream(Version)),
    Route("GET", "stat/{ref}", READ, lambda asked: asked.visit.node.stat(ref_of(asked)),
          "size, kind, number of blocks and pins", Stat),
    Route("GET", "ls/{ref}", READ, lambda asked: asked.visit.node.ls(ref_of(asked)), "the entries of a directory",
          Stream(Entry)),
    Route("GET", "explain/{ref}", READ, lambda asked: asked.visit.node.explain(ref_of(asked)),
          "where each block should be and is, and what would fix what is missing",
          Stream(Placement, "placements", Explanation)),
    Route("GET", "files/{ref}", READ, handlers.get, "the bytes of a file", "application/octet-stream",
          also=(206,), headers=(RANGE,)),
    Route("PUT", "files/{ref}", STORE, handlers.put, "store the body under this name (`files/`: under none); it is "
          "durable when the answer comes, and not there at all when there is another one than 201", Stored, (
              REPLICAS,
              Parameter("sha256", str, "what the body's SHA-256 has to be, in hex", pattern="[0-9a-fA-F]{64}"),
              Parameter("chunker", str, "how it is cut into blocks", choices=CHUNKERS),
              Parameter("hash", str, "what blocks are named by", choices=tuple(HASHES)),
          ), ("application/octet-stream",), 201, headers=CONDITIONS),
    Route("DELETE", "files/{ref}", ADMINISTER, handlers.remove, "remove a name with all its versions, or all pins of "
          "a CID", list[Removed]),
    Route("POST", "restore/{ref}", STORE, handlers.restore, "undo that, as long as the blocks are there: of a "
          "name its newest version",
          list[Restored]),
    Route("POST", "import", STORE, handlers.import_car, "take in the CAR in the body and pin its roots", Imported,
          (Parameter("name", str, "the pins' name"), REPLICAS),
          ("application/vnd.ipld.car", "application/octet-stream"), 201),
    Route("POST", "audit", ADMINISTER, lambda asked: asked.visit.node.audit(),
          "have the node compare what is pinned with its disk now", Audited, status=202),
    Route("POST", "scrub", ADMINISTER, lambda asked: asked.visit.node.scrub(),
          "have the node re-read and verify all its blocks now", Scrubbed, status=202),
)
