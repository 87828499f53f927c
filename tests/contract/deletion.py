"""Removes a block whatever its age, for which a store has no call."""


def delete(store, block: bytes) -> bool:
    """Return whether the block was there, and is gone."""
    info = store.stat_block(block)
    return info is not None and store.discard(block, info.token)
