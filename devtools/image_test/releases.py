"""Installs and upgrades the chart on a real API server."""

from typing import Any

import yaml

from devtools.harness.cluster import ROOT, wait_until
from devtools.image_test.containers import Engine
from devtools.image_test.control_plane import START_S, ControlPlane, control_plane
from devtools.image_test.specs import ALL_FEATURES, CHART, NAMESPACE, output

OLD_COMMIT = "13787c26"
"""It has the chart 0.7.0."""
MONITORING = "monitoring.coreos.com"
SERVICE_MONITORS = {
    "metadata": {"name": f"servicemonitors.{MONITORING}"},
    "spec": {
        "group": MONITORING, "scope": "Namespaced", "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
        "versions": [{
            "name": "v1", "served": True, "storage": True,
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        }],
    },
}
"""Stands in for the definition of the Prometheus Operator, without its schema."""


def kubernetes(engine: Engine) -> None:
    """Helm and a real API server, in a namespace that admits only restricted pods."""
    with control_plane(engine.folder) as plane:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        plane.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", SERVICE_MONITORS)
        wait_until(lambda: plane.has(f"/apis/{MONITORING}/v1/servicemonitors"), START_S, "the definition is in use")
        _install(plane)
        _lose_majority(plane)
        _upgrade(plane)


def _install(plane: ControlPlane) -> None:
    def annotations() -> dict[str, str]:
        return plane.objects("statefulsets", "apps")["p2pfs"]["spec"]["template"]["metadata"]["annotations"]

    plane.helm("install", "p2pfs", CHART, "-f", ALL_FEATURES)
    wait_until(lambda: len(plane.objects("pods")) == 3, START_S, "the pods are admitted")
    values, before = yaml.safe_load(ALL_FEATURES.read_text()), annotations()
    assert plane.objects("configmaps")["p2pfs-apply"]["data"]["apply.ini"] == values["apply"]["config"]
    plane.helm("upgrade", "p2pfs", CHART, "--reuse-values", "--set=apply.config=[bucket other]")
    assert dict(before.items() & annotations().items()) == values["podAnnotations"] != before


def _lose_majority(plane: ControlPlane) -> None:
    """Report the pods as running but not ready, as a kubelet would, and see what still reaches them."""
    def served(service: str) -> list[bool]:
        slices = plane.objects("endpointslices", "discovery.k8s.io", {"kubernetes.io/service-name": service})
        return [endpoint["conditions"]["ready"] for it in slices.values() for endpoint in it["endpoints"] or []]

    plane.request("POST", "/api/v1/nodes", {"metadata": {"name": "machine"}})
    for number, name in enumerate(plane.objects("pods"), 1):
        pod = f"/api/v1/namespaces/{NAMESPACE}/pods/{name}"
        plane.request("POST", f"{pod}/binding", {"metadata": {"name": name}, "target": {"name": "machine"}})
        plane.request("PATCH", f"{pod}/status", {"status": {"phase": "Running", "podIP": f"192.0.2.{number}"}})
    ingresses = plane.objects("ingresses", "networking.k8s.io")
    s3, console = (
        ingresses[f"p2pfs-{it}"]["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"]
        for it in ("s3", "console")
    )
    wait_until(lambda: (served(s3), served(console)) == ([False] * 3, [True] * 3), START_S, "only the console is up")
    selector = plane.objects("servicemonitors", MONITORING)["p2pfs"]["spec"]["selector"]["matchLabels"]
    assert list(plane.objects("services", labels=selector)) == [console]


def _upgrade(plane: ControlPlane) -> None:
    def secret() -> dict[str, str]:
        return plane.objects("secrets")["old-p2pfs"]["data"]

    def ports() -> set[tuple[Any, ...]]:
        specs = {name: it["spec"] for name, it in plane.objects("services").items()}
        return {(key, spec["clusterIP"], it["name"], it["port"]) for key, spec in specs.items() for it in spec["ports"]}

    old = plane.folder / "old.tgz"
    output("git", "-C", ROOT, "archive", "--prefix=p2pfs/", "-o", old, f"{OLD_COMMIT}:{CHART.relative_to(ROOT)}")
    plane.helm("install", "old", old, "--set=buckets={photos},website.enabled=true")
    first_secret, first_ports = secret(), ports()
    few = "--set=serviceMonitor.enabled=true,ingress.s3.hosts={s3.example.org},tls.secretName=a,apply.secrets={b}"
    few += ",serviceMonitor.tokenSecret=c"
    for flags in (["--reuse-values"], ["--reuse-values", few], ["-f", ALL_FEATURES]):
        plane.helm("upgrade", "old", CHART, *flags)
        assert secret() == first_secret and ports() >= first_ports
    plane.helm("rollback", "old", 1)
    plane.helm("uninstall", "old")
    plane.helm("install", "old", CHART)
    assert secret() == first_secret
