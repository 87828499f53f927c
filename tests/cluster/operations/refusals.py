"""Reads the message of a refusal."""


def message(verb: str, body: bytes) -> bytes:
    return b"%s %d\r\n%s" % (verb.encode(), len(body), body)
