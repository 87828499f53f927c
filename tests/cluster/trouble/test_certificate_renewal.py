"""Certificates that are replaced on disk, with no signal."""

import signal
import ssl

from cryptography.hazmat.primitives.asymmetric import rsa

from devtools.harness.cluster import Node, free_port, wait_until
from tests.cluster.trouble.certificates import new_key, wait_problem, write_certificate, write_key


def served(port):
    return ssl.get_server_certificate(("127.0.0.1", port), timeout=30)


def test_https(tmp_path, request):
    cert, key, ports = tmp_path / "cert.pem", tmp_path / "key.pem", [free_port(), free_port()]
    write_key(key, first := new_key())
    old = write_certificate(cert, first, 80, 10)
    node = Node(tmp_path, "a", {
        "gateway.tls_cert": str(cert), "gateway.tls_key": str(key), "gateway.listen": f"127.0.0.1:{ports[0]}",
        "s3.listen": f"127.0.0.1:{ports[1]}",
    }).start()
    request.addfinalizer(node.stop)
    wait_problem(node, "has a certificate that expires on")
    assert served(ports[0]) == old and node.status()["verdict"] == "degraded"
    new = write_certificate(cert, second := new_key(), 3, 3)  # short-lived, and not due yet
    wait_problem(node, "so it keeps the earlier ones")
    assert list(map(served, ports)) == [old, old]  # the second process starts only now
    write_key(key, second)
    wait_until(lambda: list(map(served, ports)) == [new, new], 30, "the new one is served")
    assert node.status()["problems"] == []


def test_the_certificate_of_a_member_must_keep_its_key(tmp_path, request):
    files = {f"cluster.tls_{it}": tmp_path / it for it in ("cert", "key", "ca")}
    cert, key, ca = files.values()
    write_key(key, own := new_key())
    write_certificate(ca, own, 1, 999)
    write_certificate(cert, own, 90, -1)
    node = Node(tmp_path, "a", {name: str(it) for name, it in files.items()}).start()
    request.addfinalizer(node.stop)
    wait_problem(node, "expired on")
    renewed = write_certificate(cert, own, 1, 90)
    wait_until(lambda: served(node.port) == renewed, 30, "the new one is served")
    write_key(key, other := new_key())
    write_certificate(cert, other, 1, 90)
    wait_problem(node, "renew it with the old key")
    assert served(node.port) == renewed


def test_a_link_to_one_file_with_a_long_chain_and_another_type_of_key(tmp_path, request):
    def swap(name, key, days_left, chain=""):
        cert = write_certificate(file := tmp_path / name, key, 5, days_left)
        write_key(file, key)
        file.write_text(file.read_text() + cert + chain)
        file.chmod(0o600)
        (tmp_path / "next").symlink_to(name)
        (tmp_path / "next").replace(link)
        return cert

    link, port = tmp_path / "both.pem", free_port()
    old = swap("old", new_key(), 90)
    node = Node(tmp_path, "a", {
        "gateway.tls_cert": str(link), "gateway.tls_key": str(link), "s3.listen": f"127.0.0.1:{port}",
    }).start()
    request.addfinalizer(node.stop)
    swap("expired", new_key(), -1)
    wait_problem(node, "expired")
    assert served(port) == old
    # More than a pipe holds; sent twice, more than a client accepts.
    new = swap("new", rsa.generate_private_key(65537, 2048), 90, old * 250)
    node.process.send_signal(signal.SIGHUP)
    wait_until(lambda: served(port) == new, 30, "the new one is served")
