"""Entries of a shared zip."""

from p2pfs.formats.ipld.cid import CID

ONE = CID.parse("QmUNLLsPACCz1vLxQVkXqqLX5R1X345qqfHbsf67hvA3Nn")
