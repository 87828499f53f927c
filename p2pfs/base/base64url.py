"""Base64 for URLs. `base64` takes the other alphabet too, and warns on standard error."""

import binascii

_ALPHABET = binascii.URLSAFE_BASE64_ALPHABET


def encode(data: bytes) -> str:
    """Return the text of some bytes."""
    return binascii.b2a_base64(data, alphabet=_ALPHABET, padded=False, newline=False).decode()


def decode(text: str) -> bytes:
    """Return the bytes of a text, which may be padded. Raises ValueError."""
    return binascii.a2b_base64(text.rstrip("="), alphabet=_ALPHABET, padded=False, canonical=True, strict_mode=True)
