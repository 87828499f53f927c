import hashlib

sha256 = hashlib.sha256

def digest_pair(one: bytes | bytearray | memoryview, other: bytes | bytearray | memoryview, /) -> tuple[bytes, bytes]:
    ...
