"""p2pfs behind a faulty proxy as an S3 source, and a cluster to mirror it."""

import pytest

from devtools.harness.mirror import NAME, Site
from devtools.harness.s3_source import answer, faulty_proxy

DENIED = answer(403, "<Error><Code>AccessDenied</Code></Error>")
HOLD = b"<LegalHold><Status>ON</Status></LegalHold>"
LOCKING = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"


@pytest.fixture
def source(tmp_path):
    with Site(tmp_path / "source") as site:
        site.do("PUT", "/docs")
        site.faults = {}
        site.url = site.enter_context(faulty_proxy(site.port, site.faults))
        yield site


@pytest.fixture
def mirror(tmp_path, request):
    with Site(tmp_path / "mirror", **getattr(request, "param", {})) as site:
        yield site
        assert "Traceback" not in site.node.log()


def failures(mirror: Site) -> dict[str, str]:
    found = []
    assert not mirror.client.sync_mirror(NAME, wait=True, report=found.append).mirror.error
    return {it.name.removeprefix("s3://"): it.reason for it in found}
