"""Declares the verbs with which members keep track of each other (docs/internals/PROTOCOL.md, section 7)."""

from typing import Annotated, NamedTuple, Self

from p2pfs import errors
from p2pfs.cluster.swim import revocation
from p2pfs.cluster.swim.member import MAX_BROADCASTS, MAX_ROWS, Member
from p2pfs.formats.json_records import Key, at_most, decode, encode, matches
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import Word
from p2pfs.protocol.rights import MEMBER
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, PROBES, Verb

_RevokedId = Annotated[str, matches(revocation.ID, "an id")]


class Table(NamedTuple):
    """The sender's own row, its rows about others, and the ids that it knows to be revoked."""

    sender: Annotated[Member, Key("from")]
    rows: list[Member]
    revoked: Annotated[tuple[_RevokedId, ...], at_most(revocation.MAX_IDS)] = ()
    unreached: bool | None = None
    """Whether the sender cannot connect to the receiver. Only a probe has this field and the next."""
    borrows: bool | None = None
    """Whether the sender wants reverse connections from the receiver."""

    def to_body(self) -> bytes:
        """Encode it. Most fields of a row have their defaults, and are left out."""
        return wire.dump_json(encode(self, is_sparse=True))

    @classmethod
    def from_body(cls, body: bytes, max_rows: int = MAX_ROWS) -> Self:
        """Count the rows before decoding them, which does not yield. Raises ProtocolError."""
        fields = wire.parse_json(body, dict)
        if not isinstance(rows := fields.get("rows"), list) or len(rows) > max_rows:
            raise errors.ProtocolError(f"membership gossip must be a sender and a list of at most {max_rows} rows")
        return decode(cls, fields)


class Updates(Table):
    """The few rows and ids of a table that the receiver may not know yet."""

    @classmethod
    def from_body(cls, body: bytes, max_rows: int = MAX_BROADCASTS) -> Self:
        """Like `Table.from_body`, with a lower limit."""
        return super().from_body(body, max_rows)


class Target(NamedTuple):
    """The member to probe."""

    id: Word


class Reversal(NamedTuple):
    """Whether the roles on the connection are swapped from now on."""

    is_taken: bool = False


PING = Verb("PING", Updates, Updates, MEMBER, MAX_MESSAGE, is_control=True, budget=PROBES)
"""SWIM's probe, with gossip in both directions."""
PINGREQ = Verb("PINGREQ", Target, NOTHING, MEMBER, is_control=True, budget=PROBES)
"""SWIM's indirect probe: ping that member for the caller."""
MEMBERS = Verb("MEMBERS", Table, Table, MEMBER, MAX_MESSAGE, is_control=True, budget=PROBES)
"""Exchange the whole membership tables."""
REVERSE = Verb("REVERSE", NOTHING, Reversal, MEMBER, is_control=True)
"""Offer this connection for requests to the caller, which cannot be dialed."""
