"""A port at which clients are not served shows in `status` on every node, in `doctor` and in the health routes."""

import contextlib
import http.client
import os
import resource
import signal
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.processes import process_tree
from p2pfs.health.alerts import Condition
from tests.cluster.trouble.certificates import new_key, wait_problem, write_certificate, write_key

OPTIONS = ("gateway.listen", "s3.listen", "gateway.share_listen", "s3.website_listen")
S3_CHECKS = ("/minio/health/ready", "/minio/health/cluster", "/minio/health/cluster/read")


def get(port: int, path: str, is_tls: bool = False) -> int:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=context) if is_tls else (
        http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    )
    with contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status


def wait_healthy(node: Node) -> None:
    wait_until(lambda: node.status()["verdict"] == "healthy", 60, "the cluster is healthy")


def children(node: Node) -> set[int]:
    return set(process_tree(node.process.pid)) - {node.process.pid}


def start(tmp_path: Path, request: pytest.FixtureRequest, options: dict[str, str], *prefix: str) -> Node:
    node = Node(tmp_path, "a", options)
    node.is_warm, node.prefix = False, list(prefix)
    node.start()
    request.addfinalizer(node.kill)
    return node


def test_ports_that_are_taken(tmp_path: Path) -> None:
    ports, cluster = {option: free_port() for option in OPTIONS}, Cluster(tmp_path, 2, cluster__replicas="2")
    cluster[1].options |= {option: f"127.0.0.1:{port}" for option, port in ports.items()}
    with contextlib.ExitStack() as stack:
        taken = {it: stack.enter_context(socket.create_server(("127.0.0.1", port))) for it, port in ports.items()}
        stack.enter_context(cluster)
        doctor = cluster[0].cli("doctor", check=False)
        for option in OPTIONS:
            assert "[{}] {}".format(*option.split(".")) in doctor.stdout
        assert doctor.returncode and cluster[0].cli("status", check=False).returncode
        assert len(Condition.of(cluster[0].status()).topics) == 4, "each is an alert without the long delay"
        assert cluster[1].metric("p2pfs_problems") == 4

        taken.pop("gateway.listen").close()
        wait_until(lambda: "[gateway] listen" not in str(cluster[0].status()["problems"]), 30, "the console is bound")
        assert get(ports["gateway.listen"], "/readyz") == 503
        assert get(ports["gateway.listen"], "/readyz?exclude=listeners") == 200
        taken.pop("s3.listen").close()
        wait_until(lambda: "[s3] listen" not in str(cluster[0].status()["problems"]), 30, "S3 is bound")
        assert get(ports["s3.listen"], S3_CHECKS[0]) == 200, "a load balancer keeps sending what can be served"
        for listener in taken.values():
            listener.close()
        wait_healthy(cluster[0])
        assert get(ports["gateway.listen"], "/readyz") == 200


def test_the_first_error_names_every_option_with_the_address(tmp_path: Path) -> None:
    node = Node(tmp_path, "a", {
        "cluster.secret": "ab" * 32, "node.listen": "203.0.113.9:4801", "node.advertise": "203.0.113.9:4801",
        "gateway.listen": "203.0.113.9:4880", "s3.listen": "203.0.113.9:4881", "s3.website_listen": "203.0.113.99:80",
        "oidc.console_url": "https://203.0.113.9:4880",
    })
    with pytest.raises(RuntimeError):
        node.start()
    error = node.log().splitlines()[-1]
    for option in ("[node] listen", "[node] advertise", "[gateway] listen", "[s3] listen", "[oidc] console_url"):
        assert option in error
    assert "website_listen" not in error and node.process.returncode == 7


def test_an_address_that_goes_away_while_the_node_runs(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if subprocess.run(["unshare", "-rn", "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("needs a network namespace")
    script = 'ip link set lo up && ip address add 192.0.2.7/32 dev lo && exec "$@"'
    options = {"cluster.secret": "ab" * 32, "node.listen": "192.0.2.7:4801", "s3.listen": "192.0.2.7:4881"}
    node = start(tmp_path, request, options, "unshare", "-rn", "sh", "-c", script, "-")

    def change_address(verb: str) -> None:
        enter = ["nsenter", "-U", "-n", "--preserve-credentials", "-t", str(node.process.pid)]
        subprocess.run([*enter, "ip", "address", verb, "192.0.2.7/32", "dev", "lo"], check=True)

    wait_healthy(node)
    change_address("del")
    wait_problem(node, "[node] listen")
    wait_problem(node, "[s3] listen")
    change_address("add")
    wait_healthy(node)


def test_a_control_socket_that_was_removed(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="2") as cluster:
        cluster[1].control.unlink()
        wait_problem(cluster[0], "control socket")
        assert ("restart-node", "node-b") in [(it["action"], it["node"]) for it in cluster[0].status()["advice"]]


def test_a_gateway_that_hangs_is_reported_and_replaced(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    node = start(tmp_path, request, {"s3.listen": f"127.0.0.1:{(port := free_port())}"})
    assert get(port, S3_CHECKS[0]) == 200
    (pid,) = children(node)
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_problem(node, "does not respond")
        assert get(port, "/minio/health/live") == 200 and pid not in children(node)
    finally:
        if pid in children(node):
            os.kill(pid, signal.SIGKILL)
    wait_healthy(node)


def test_a_gateway_that_cannot_accept(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    node = start(tmp_path, request, {"s3.listen": f"127.0.0.1:{(port := free_port())}"})
    assert get(port, S3_CHECKS[0]) == 200
    (pid,) = children(node)
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    with socket.create_connection(("127.0.0.1", port)):
        wait_problem(node, "Too many open files")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        wait_healthy(node)


def test_a_gateway_that_cannot_start_is_reported_after_one_client(tmp_path: Path) -> None:
    """As after a package upgrade that went wrong. Only gateways run with `-P`."""
    (hook := tmp_path / "sitecustomize.py").write_text("import os, sys\nif '-P' in sys.orig_argv: os._exit(1)")
    ports, cluster = [free_port()], Cluster(tmp_path, 1)
    node = cluster[0]
    node.options["s3.listen"], node.environment["PYTHONPATH"] = f"127.0.0.1:{ports[0]}", str(tmp_path)
    with cluster:
        socket.create_connection(("127.0.0.1", ports[0])).close()
        wait_problem(node, "does not serve S3 clients")
        hook.unlink()
        wait_healthy(node)


@pytest.mark.parametrize(("days_old", "days_left", "text"), [(9, -1, "expired on"), (-1, 90, "is not valid before")])
def test_a_certificate_that_clients_refuse(
    tmp_path: Path, request: pytest.FixtureRequest, days_old: int, days_left: int, text: str
) -> None:
    cert, key, console, s3 = tmp_path / "cert.pem", tmp_path / "key.pem", free_port(), free_port()
    write_key(key, private := new_key())
    write_certificate(cert, private, days_old, days_left)
    node = start(tmp_path, request, {
        "gateway.tls_cert": str(cert), "gateway.tls_key": str(key), "gateway.listen": f"127.0.0.1:{console}",
        "s3.listen": f"127.0.0.1:{s3}",
    })
    assert text in str(node.status()["problems"])
    assert [get(s3, it, True) for it in S3_CHECKS] + [get(console, "/readyz", True)] == [503] * 4
    assert get(s3, "/minio/health/live", True) == get(console, "/healthz", True) == 200, "a restart would not help"
    write_certificate(cert, private, 1, 90)
    wait_healthy(node)
    wait_until(lambda: get(s3, S3_CHECKS[0], True) == get(console, "/readyz", True) == 200, 30, "the checks pass")


def test_an_expired_issuer_in_the_chain(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    write_key(key, private := new_key())
    cert.write_text(write_certificate(cert, private, 1, 90) + write_certificate(cert, new_key(), 900, -1))
    node = start(tmp_path, request, {"gateway.tls_cert": str(cert), "gateway.tls_key": str(key)})
    assert "an issuer's certificate that expired on" in str(node.status()["problems"])
