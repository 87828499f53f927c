"""A provider for each test."""

from collections.abc import Iterator

import pytest

from tests.identity_provider import MockProvider, providing


@pytest.fixture
def idp() -> Iterator[MockProvider]:
    with providing() as provider:
        yield provider
