"""Runs the scenarios: python -m devtools.image_test OCI_ARCHIVE [SCENARIO]... As root; the network is its own."""

import contextlib
import dataclasses
import json
import os
import random
import re
import secrets
import signal
import ssl
import sys
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import wait_until
from devtools.image_test.containers import SUBNET, Container, Engine, unpacked
from devtools.image_test.podman import loaded
from devtools.image_test.releases import kubernetes
from devtools.image_test.specs import ALL_FEATURES, Spec, from_chart, from_compose, render

START_S = 180.0
VOLUMES = "/data", "/keys"
INSIDE = "IMAGE_TEST_HAS_NAMESPACES"
BUCKETS = ["backups", "photos"]
VARIABLES = {
    "P2PFS_CLUSTER_SECRET": secrets.token_hex(24), "P2PFS_S3_ACCESS_KEY": "tester",
    "P2PFS_S3_SECRET_KEY": secrets.token_hex(16), "P2PFS_S3_BUCKETS": ",".join(BUCKETS),
}
CHART_BUCKETS = "buckets={" + ",".join(BUCKETS) + "}"


def client(container: Container, port: int = 4881, **overrides: str) -> Any:
    """Return an S3 client with the key that the container was given."""
    variables = VARIABLES | container.spec.environment | overrides
    scheme = "https" if "P2PFS_GATEWAY_TLS_CERT" in variables else "http"
    return boto3.client(
        "s3", endpoint_url=f"{scheme}://{container.host}:{port}", verify=False, region_name="us-east-1",
        aws_access_key_id=variables["P2PFS_S3_ACCESS_KEY"], aws_secret_access_key=variables["P2PFS_S3_SECRET_KEY"],
        config=Config(proxies={}, retries={"mode": "standard", "max_attempts": 8}),
    )


def healthy(containers: list[Container]) -> list[Container]:
    """Return the containers once they are healthy."""
    for container in containers:
        wait_until(container.is_healthy, START_S, f"{container.spec.name} is healthy")
    return containers


def put(container: Container, objects: dict[str, bytes], port: int = 4881) -> None:
    """Add a plain and an encrypted object."""
    for options in ({}, {"ServerSideEncryption": "AES256"}):
        key, body = str(len(objects)), random.randbytes(3_000_000)
        client(container, port).put_object(Bucket="photos", Key=key, Body=body, **options)
        objects[key] = body


def check(containers: list[Container], objects: dict[str, bytes], port: int = 4881) -> None:
    """Read the buckets and all objects through each container."""
    for container in containers:
        s3 = client(container, port)
        assert [it["Name"] for it in s3.list_buckets()["Buckets"]] == BUCKETS
        for key, body in objects.items():
            assert s3.get_object(Bucket="photos", Key=key)["Body"].read() == body, f"{key} on {container.spec.name}"


def stop(container: Container) -> None:
    """Send SIGTERM, which must end the container with 0 within its grace period."""
    started = time.monotonic()
    assert (code := container.stop()) == 0, f"{container.spec.name} ended with {code}"
    print(f"  {container.spec.name} stopped in {time.monotonic() - started:.1f} s")


def wait_for_status(container: Container) -> None:
    """Wait until the cluster is healthy: no member is dead, and nothing lacks replicas."""
    wait_until(lambda: container.run("p2pfs-cli", "status").returncode == 0, START_S, "the status is healthy")


def run_nodes(engine: Engine, specs: list[Spec]) -> None:
    """Start the nodes at once, replace each in turn, kill one, and replace all, always at new addresses."""
    objects: dict[str, bytes] = {}
    nodes = healthy(engine.start(*random.sample(specs, len(specs))))
    put(nodes[0], objects)
    check(nodes, objects)
    for number, node in enumerate(nodes):
        wait_until(lambda node=node: node.run("p2pfs-cli", "can-stop").returncode == 0 or len(nodes) == 1, START_S,
                   "it can stop")
        stop(node)
        if len(nodes) > 1:
            put(nodes[number - 1], objects)
        (nodes[number],) = healthy(engine.start(node.spec))
    check(nodes, objects)
    wait_for_status(nodes[0])
    nodes.pop().stop(signal.SIGKILL)
    check(nodes, objects)
    for node in nodes:
        stop(node)
    nodes = healthy(engine.start(*specs))
    put(nodes[-1], objects)
    check(nodes, objects)
    wait_for_status(nodes[0])
    assert len(nodes[0].run("p2pfs-cli", "--json", "peers").stdout.splitlines()) == len(specs)
    logs = "".join(it.log.read_text() for it in nodes)
    assert logs.count("is creating the ledger for") == 1, "there must be one Raft group"
    assert "Traceback" not in logs
    for node in nodes:
        variables, (data, keys) = node.spec.environment, (engine.folder / node.spec.volumes[it] for it in VOLUMES)
        assert any(keys.glob("master-keys*")) and not any(data.glob("master-keys*"))
        on_disk = b"".join(it.read_bytes() for it in data.iterdir() if it.is_file())
        for secret in filter(None, map(variables.get, ("P2PFS_CLUSTER_SECRET", "P2PFS_S3_SECRET_KEY"))):
            assert secret not in logs and secret.encode() not in on_disk
        stop(node)


def contents(engine: Engine) -> None:
    """The image has no compiler, and nothing of the machine that built it."""
    root, config = engine.image.root, engine.image.config
    assert not config["config"]["User"].startswith(("0:", "root"))
    for pattern in ("usr/bin/*gcc*", "usr/bin/cc", "usr/local/share/ca-certificates/*", "etc/pip.conf", "root/.c*",
                    "run/secrets/*", "src", "var/lib/apt/lists/*"):
        assert not any(root.glob(pattern)), pattern
    settings = [it.read_text(errors="replace") for it in (root / "etc/apt").rglob("*") if it.is_file()]
    assert not re.search(r"(?i)_proxy|::proxy|PIP_", json.dumps(config) + "".join(settings))
    assert not (root / "etc/resolv.conf").read_text()
    assert any(root.glob("opt/p2pfs/lib/*/site-packages/p2pfs/net/_bulk_tls*.so"))


def one(engine: Engine) -> None:
    """compose.yaml."""
    run_nodes(engine, from_compose("compose.yaml", VARIABLES))


def three(engine: Engine) -> None:
    """compose.cluster.yaml."""
    run_nodes(engine, from_compose("compose.cluster.yaml", VARIABLES))


def late(engine: Engine) -> None:
    """Nodes that start in turn wait for the last, and one that lost its volumes does not begin a second cluster."""
    *early, last = from_compose("compose.cluster.yaml", VARIABLES)[::-1]
    nodes: list[Container] = []
    for known, spec in enumerate(early, 1):
        (node,) = engine.start(spec)
        wait_until(lambda it=node, known=known: f"knows {known} of the 3" in it.log.read_text(), START_S, "it waits")
        assert not node.is_healthy()
        nodes.append(node)
    objects: dict[str, bytes] = {}
    nodes = healthy([*nodes, *engine.start(last)])
    put(nodes[0], objects)
    wait_until(lambda: nodes[-1].run("p2pfs-cli", "can-stop").returncode == 0, START_S, "it can stop")
    nodes.pop().stop(signal.SIGKILL)
    nodes += healthy(engine.start(dataclasses.replace(last, volumes={"/data": "new-data", "/keys": "new-keys"})))
    check(nodes, objects)
    wait_until(lambda: nodes[0].run("p2pfs-cli", "forget", last.name).returncode == 0, START_S, "it is forgotten")
    wait_for_status(nodes[0])


def chart(engine: Engine) -> None:
    """The chart's pods, with its defaults."""
    run_nodes(engine, from_chart(CHART_BUCKETS))


def chart_of_one(engine: Engine) -> None:
    """The chart with other values."""
    kinds = [it["kind"] for it in render("existingSecret=ours", "replicaCount=7", "antiAffinity=preferred")]
    assert "Secret" not in kinds and "PodDisruptionBudget" in kinds
    (spec,) = from_chart(
        CHART_BUCKETS, "replicaCount=1", "podSecurityContext.runAsUser=1000680000", "accessLog=true",
        "website.enabled=true", "website.domains={sites.example.net}",
    )
    spec.checks.append(["curl", "-sS", "http://127.0.0.1:4882/"])
    run_nodes(engine, [spec])
    log = (engine.folder / f"{spec.name}.log").read_text()
    assert '"PutObject"' in log and f'"client":"{SUBNET}.1"' in log


def chart_features(engine: Engine) -> None:
    """All features of the chart, on IPv6 alone: mounted Secrets, apply, a renewed certificate, a lost majority."""
    def certificate() -> dict[str, str]:
        return dict(zip(("tls.crt", "tls.key"), map(Path.read_text, self_signed(engine.folder)), strict=True))

    warnings.filterwarnings("ignore", "Unverified HTTPS")  # the certificate is compared below
    engine.is_ipv6, secret = True, secrets.token_hex(16)
    mounted = {"certificate": certificate(), "s3-keys": {"restic": secret}, "audit": {"token": "word"}}
    node, *others = healthy(engine.start(*from_chart(ALL_FEATURES, secrets=mounted)))
    put(node, objects := {})
    check(others, objects)
    restic = client(node, P2PFS_S3_ACCESS_KEY="restic", P2PFS_S3_SECRET_KEY=secret)
    assert restic.put_object(Bucket="backups", Key="a", Body=b"a")["VersionId"]
    renewed = certificate()
    engine.project(node.spec, "/tls", node.spec.projections["/tls"]._replace(files=renewed))
    wait_until(lambda: {ssl.get_server_certificate((node.ip, it)) for it in (4880, 4881)} == {renewed["tls.crt"]},
               START_S, "the new certificate is served")
    for other in others:
        other.stop(signal.SIGKILL)
    wait_until(lambda: not node.is_healthy(), START_S, "it is not ready")
    token = node.run("p2pfs-cli", "token", "--role=read").stdout.strip()
    for path, text in {"readyz": "ok", "": "<html", "api/v1/status": "verdict", "metrics": 'bucket="backups"'}.items():
        done = node.run("curl", "-fsSk", "--oauth2-bearer", token, f"https://{node.host}:4880/{path}")
        assert text in done.stdout, (path, done.stderr)
    stop(node)


def podman(engine: Engine) -> None:
    """The service of compose.yaml in real Podman: a published port, health checks, and volumes that outlive it."""
    objects: dict[str, bytes] = {}
    with loaded(engine.image.docker_archive, engine.folder, *from_compose("compose.yaml", VARIABLES)) as container:
        for _ in range(2):
            container.start()
            healthy([container])
            put(container, objects)
            check([container], objects)
            stop(container)


def minio(engine: Engine) -> None:
    """MinIO's command, variables and health check, as a user that the image does not know."""
    paths = "9000/minio/health/live", "9000/minio/health/ready", "9001/readyz"
    spec = Spec(
        "minio", ["server", "/data", "--console-address", ":9001"],
        {"MINIO_ROOT_USER": "tester", "MINIO_ROOT_PASSWORD": VARIABLES["P2PFS_S3_SECRET_KEY"],
         "MINIO_DEFAULT_BUCKETS": ",".join(BUCKETS)},
        {"/data": "data"}, user="4711:0",
        checks=[["curl", "-f", f"http://localhost:{it}"] for it in paths],
    )
    (node,) = healthy(engine.start(spec))
    put(node, objects := {}, 9000)
    check([node], objects, 9000)
    stop(node)


def init(engine: Engine) -> None:
    """With the image's own command, PID 1 reaps orphans, and stops a node that is still starting."""
    spec = Spec("plain", [], {}, {"/data": "data"})
    assert engine.start(spec)[0].stop() in (0, 128 + signal.SIGTERM)
    (node,) = healthy(engine.start(spec))
    orphan = int(node.run("sh", "-c", "sleep 0.1 & echo $!").stdout)
    wait_until(lambda: node.run("test", "-e", f"/proc/{orphan}").returncode, 30, "the orphan is reaped")
    assert "Read-only" in node.run("touch", "/var/tmp/file").stderr
    stop(node)


SCENARIOS = {
    it.__name__: it
    for it in (contents, init, minio, one, three, late, chart, chart_of_one, chart_features, podman, kubernetes)
}


def main(archive: str, *names: str) -> None:
    """Run the named scenarios, or all."""
    if os.geteuid() or set(names) - SCENARIOS.keys():
        sys.exit(f"{__doc__}\nScenarios: {', '.join(SCENARIOS)}")
    if not os.environ.get(INSIDE):
        variables = os.environ | {INSIDE: "yes", "AWS_EC2_METADATA_DISABLED": "true"}
        script = 'ip link set lo up && exec "$@"'  # urllib3 uses IPv6 only if it can bind ::1 when it is imported
        os.execvpe("unshare", ["unshare", "--net", "--mount", "sh", "-c", script, "sh", *sys.orig_argv], variables)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the containers are stopped
    Engine.make_bridge()
    with unpacked(archive) as image:
        for name in names or SCENARIOS:
            print(f"{name}: {SCENARIOS[name].__doc__}", flush=True)
            with tempfile.TemporaryDirectory() as folder, contextlib.closing(Engine(image, Path(folder))) as engine:
                try:
                    SCENARIOS[name](engine)
                except BaseException:
                    for log in sorted(engine.folder.glob("*.log")):
                        print(f"--- {log.name}", *log.read_text().splitlines()[-40:], sep="\n")
                    raise
    print("all passed")


if __name__ == "__main__":
    main(*sys.argv[1:])
