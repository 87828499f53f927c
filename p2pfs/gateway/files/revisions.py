"""Keeps an editor from overwriting a change that its user has not seen."""

from __future__ import annotations

import hashlib
import json

from p2pfs.gateway.common.error_status import ConditionFailed


def revision_of(*values: object) -> str:
    """Return a digest of what an editor shows."""
    return hashlib.blake2s(json.dumps(values, sort_keys=True).encode(), digest_size=12).hexdigest()


def check_revision(seen: str, current: str, subject: str) -> None:
    """Raise ConditionFailed unless the revisions are equal."""
    if seen != current:
        raise ConditionFailed(f"{subject} was changed in the meantime, so nothing was saved; open it again")
