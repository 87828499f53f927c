"""Downloads from share links over HTTP, without a node. Every client loads this file, so it imports little."""

import re

URL_PATTERN = r"(?i:(https?))://([^/?#\s]+)((?:/[^/?#\s]*)*?/share/[a-z2-7]{32,})(?:/([^?#]*))?(?:[?#].*)?"
"""Matches the scheme, host, root and path. A link whose end was cut off still matches, and is reported as such."""


def is_share_link(ref: str) -> bool:
    """Return whether a REF is a share link. Other URLs may be the names of pins."""
    return "/share/" in ref and re.fullmatch(URL_PATTERN, ref.strip()) is not None
