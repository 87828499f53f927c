"""`pytest --sample=SEED/N` runs one in N of the selected tests. Any N consecutive seeds run each of them once."""

import zlib

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", metavar="SEED/N", help="run one in N of the tests, chosen by SEED")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.sample:
        seed, share = map(int, config.option.sample.split("/"))
        left_out = {item for item in items if (zlib.crc32(item.nodeid.encode()) + seed) % share}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
