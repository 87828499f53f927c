import hashlib

sha256 = hashlib.sha256

def digest_both(one: memoryview, other: memoryview, /) -> tuple[bytes, bytes]: ...
