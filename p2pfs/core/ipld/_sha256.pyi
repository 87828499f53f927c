import hashlib

sha256 = hashlib.sha256
