"""`s3:TlsVersion` in a bucket's policy."""

import http.client
import json
import ssl

import pytest

from devtools.harness.certificates import self_signed
from tests.cluster.buckets import serving

TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
PROXIED = {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Proto": "https"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    self_signed(folder := tmp_path_factory.mktemp("tls"), "gateway")
    options = {"gateway__tls_cert": str(folder / "cert.pem"), "gateway__tls_key": str(folder / "key.pem")}
    with serving(folder, gateway__trusted_proxies="127.0.0.1", **options) as (node,):
        yield node


@pytest.mark.parametrize(("least", "version", "headers", "status"), [
    ("1.2", TLS_1_2, {}, 200), ("1.3", TLS_1_2, {}, 403), ("1.3", TLS_1_3, {}, 200),
    ("1.2", TLS_1_3, PROXIED, 200), ("1.3", TLS_1_3, PROXIED, 403),
    ("1.3", TLS_1_2, PROXIED | {"X-Forwarded-Proto": "http"}, 200),
])
def test_a_deny_of_older_versions(node, tmp_path, least, version, headers, status):
    name = f"tls{least[-1]}"
    listing = {"Principal": "*", "Action": "s3:ListBucket", "Resource": f"arn:aws:s3:::{name}"}
    policy = json.dumps({"Statement": [
        listing | {"Effect": "Allow"},
        listing | {"Effect": "Deny", "Condition": {"NumericLessThan": {"s3:TlsVersion": least}}},
    ]})
    (tmp_path / "buckets.ini").write_text(f"[bucket {name}]\npolicy = {policy}\n")
    node.cli("apply", str(tmp_path / "buckets.ini"))
    context = ssl.create_default_context(cafile=node.options["gateway.tls_cert"])
    context.maximum_version = version
    connection = http.client.HTTPSConnection(node.options["s3.listen"], context=context, timeout=30)
    connection.request("GET", f"/{name}", headers=headers)
    assert connection.getresponse().status == status
    connection.close()
