"""The connections to a source cluster, and the checks of its responses."""

import contextlib
import functools
import ssl
from collections.abc import Iterable, Iterator, Mapping
from itertools import batched

from p2pfs import errors, green
from p2pfs.cluster.features import explain_unknown_verb
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey
from p2pfs.mirror.feed_verbs import FOLLOW, MAX_LOOKUPS, Follow, Page
from p2pfs.net import pem, tls
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.client_connection import Connection, connect, split_address

CONNECTIONS = 8
"""Each streams many blocks for one request, and so has a TCP window of several MiB in flight."""
CONNECT_S = 10.0
FILES = ("ca.pem", "cert.pem", "key.pem")


class ClusterLink:
    """A pool of connections to the first of a cluster's addresses that answers."""

    def __init__(
        self, addresses: str, credentials: Mapping[str, str], threads: BodyThreads, peer_filter: tls.PeerFilter
    ) -> None:
        """`credentials` has the text of FILES. Raises UsageError."""
        self._addresses = addresses.split(",")
        for address in self._addresses:
            split_address(address)
        self._dial = functools.partial(
            connect, context=_tls_context(credentials), deadline_s=CONNECT_S, expect_id=None, peer_filter=peer_filter,
            threads=threads,
        )
        self._slots = green.Semaphore(CONNECTIONS)
        self._idle: list[Connection] = []

    @contextlib.contextmanager
    def connection(self) -> Iterator[Connection]:
        """Borrow a connection. After an error it is closed."""
        with self._slots:
            while self._idle and self._idle[-1].can_read():
                self._idle.pop().close()
            connection = self._idle.pop() if self._idle else self._connect()
            try:
                yield connection
            except BaseException:
                connection.close()
                raise
            self._idle.append(connection)

    def _connect(self) -> Connection:
        for _ in self._addresses[1:]:
            with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):
                return self._dial(self._addresses[0])
            self._addresses.append(self._addresses.pop(0))
        return self._dial(self._addresses[0])

    def ask(self, request: Follow) -> Page:
        """Send FOLLOW."""
        try:
            with self.connection() as connection:
                return connection.call(FOLLOW, request)
        except errors.UnknownVerb as error:
            raise errors.Refused(f"{self._addresses[0]}: {explain_unknown_verb(error)}") from None
        except errors.Unready:  # another node may have a complete ledger and a majority
            self.close()
            self._addresses.append(self._addresses.pop(0))
            raise

    def scan(self, kind: str, group: str = "") -> Iterator[Row]:
        """Yield the rows of one kind and group in order. Raises ProtocolError if others arrive."""
        after, has_more = RowKey(kind, group, "", MIN_VERSION), True
        while has_more:
            page = self.ask(Follow("scan", keys=_keys([after]), knows_notes=True, knows_history=True))
            if (has_more := page.has_more) and not page.rows:
                raise errors.ProtocolError("the source sent an empty page")
            for row in page.rows:
                if row.row_key[:2] != after[:2] or row.row_key <= after:
                    raise errors.ProtocolError("the source sent rows out of order")
                after = row.row_key
                yield row

    def lookup(self, row_keys: Iterable[RowKey]) -> Iterator[Row]:
        """Yield these ledger rows as they are now, with tombstones for those that do not exist."""
        for batch in batched(row_keys, MAX_LOOKUPS):
            found = {row.row_key: row for row in self.ask(Follow("lookup", keys=_keys(batch))).rows}
            yield from (found.get(it, Row(it, 0, None)) for it in batch)

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()


def _tls_context(credentials: Mapping[str, str]) -> ssl.SSLContext:
    ca, certificate, key = (credentials.get(name, "") for name in FILES)
    with pem.in_memory(f"{certificate}\n{key}\n".encode("ascii", "replace")) as path:
        if tls.PEM in ca:
            with contextlib.suppress(errors.ConfigError):
                return tls.client_context(ca[ca.index(tls.PEM) :], path, path)
    raise errors.UsageError("the credentials for a cluster are the directory that `p2pfs-cli grant --role=mirror` made")


def _keys(row_keys: Iterable[RowKey]) -> tuple[Row, ...]:
    return tuple(Row(it, 0, None) for it in row_keys)
