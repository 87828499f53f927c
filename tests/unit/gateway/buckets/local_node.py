"""A stand-in for the node, which answers from a real ledger and lets a rival act at any point of a request."""

import contextlib
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from p2pfs.access.principal import ANONYMOUS
from p2pfs.buckets.gateway_verbs import RowQuery, Rows, UploadRequest, Written
from p2pfs.buckets.handlers.ledger_rows import run_queries
from p2pfs.buckets.rows import BucketInfo, Object, ObjectContent
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.s3.request import S3Request
from p2pfs.ledger.rows import Row, RowKey, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.writer import Ledger
from p2pfs.node.ledger_rules import ledger_rules
from p2pfs.protocol import wire

BUCKET = "bucket"


class LocalNode(LedgerClient):
    """It has one bucket."""

    origin = None
    downloads = SimpleNamespace(send_leaves=None)

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.ledger = self.uploads = self
        self.store = Ledger(folder / "ledger.sqlite")
        self.reader = CountingReader(self)
        self.backend = Backend(self)
        self.now_ms = 1000
        self.rival: Callable[[], object] | None = None
        self.rival_after = 0
        """The number of lookups, scans and commits after which the rival acts."""
        self._seq = 0
        self.backend.create_bucket(BucketInfo(BUCKET, 0, 1, **settings))

    def close(self) -> None:
        self.reader.close()
        self.store.close()

    def step(self) -> None:
        if self.rival is not None:
            self.rival_after -= 1
            if self.rival_after < 0:
                rival, reader, self.rival, self.reader = self.rival, self.reader, None, CountingReader(self)
                rival()
                self.reader.close()
                self.reader = reader

    def rows(self, query: RowQuery, allow_stale: bool = False) -> Rows:
        found = run_queries(self.reader, wire.decode_body(RowQuery, wire.encode_body(query)))
        return wire.decode_body(Rows, wire.encode_body(found))

    def change(self, change: Txn) -> int | RowKey:
        self.step()
        self._seq += 1
        sent = Txn.from_wire(json.loads(wire.dump_json(change.to_wire())))
        rows, [rejection] = self.store.decide([sent], self._seq, ledger_rules(lambda: 100_000))
        with self.store.writing(is_synced=False):
            self.store.write_rows(rows)
        return rejection or self._seq

    def replace_rows(self, rows: Iterable[tuple[RowKey, str]] = ()) -> None:
        """Make these the only rows in the bucket."""
        self._seq += 1
        values = {it.row_key: None for it in self.store.all_rows() if it.row_key.bucket} | dict(rows)
        with self.store.writing(is_synced=False):
            self.store.write_rows(Row(row_key, self._seq, value) for row_key, value in values.items())

    def stamp_ms(self) -> int:
        return self.now_ms

    confirmed_ms = stamp_ms

    def open_upload(self, request: UploadRequest) -> contextlib.nullcontext[Any]:
        cid, size = "+".join(str(it.cid) for it in request.parts), sum(it.size for it in request.parts)
        written = Written(ObjectContent(cid, size, 1, 1), {})
        return contextlib.nullcontext(SimpleNamespace(await_written=lambda: written, commit=self.change))

    def put(self, key: str = "k", cid: str = "c", **fields: Any) -> Object:
        return self.backend.put(BUCKET, Object(key, 0, self.now_ms, 0, cid=cid, **fields), None)

    def history(self, key: str = "k") -> list[Object]:
        return list(self.backend.history(BUCKET, key))

    def request(self, method: str, query: dict[str, str], body: bytes = b"", **headers: str) -> S3Request:
        """Return an admin's request for the key `k`."""
        return cast(S3Request, SimpleNamespace(
            node=self, backend=self.backend, method=method, bucket=BUCKET, key="k", query=query, principal=ANONYMOUS,
            headers={name.replace("_", "-"): text for name, text in headers.items()},
            document=lambda **_: body, address=SimpleNamespace(is_virtual_hosted=False),
            wsgi=SimpleNamespace(scheme="http"),
        ))


class CountingReader(LedgerReader):
    """Counts the rows that scans read."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node.store.path)
        self.rows_read = 0
        self._node = node

    def row(self, row_key: RowKey) -> Any:
        self._node.step()
        return super().row(row_key)

    def wire_after(self, row_key: RowKey, limit: int, until: str | None = None) -> list[tuple[Any, ...]]:
        self._node.step()
        rows = super().wire_after(row_key, limit, until)
        self.rows_read += len(rows)
        return rows
