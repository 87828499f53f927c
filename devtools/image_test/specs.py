"""Reads what to run from the compose files and the rendered chart. Needs docker-compose and helm, but no engine."""

import base64
import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from devtools.harness.cluster import ROOT

CHART = ROOT / "conf/helm/p2pfs"
NAMESPACE = "storage"
POD_IP = "POD_IP"
"""In a check, stands for the container's address."""
ALL_FEATURES = Path(__file__).with_name("all-features.yaml")


class Projection(NamedTuple):
    """A Secret or ConfigMap as a volume."""

    files: dict[str, str]
    mode: int


@dataclass
class Spec:
    """One container, in terms that both descriptions have."""

    name: str
    """Its name in DNS."""
    command: list[str]
    environment: dict[str, str]
    volumes: dict[str, str]
    """Volume names by path."""
    checks: list[list[str]] = field(default_factory=list)
    """Commands that all succeed in a healthy container."""
    init_commands: list[list[str]] = field(default_factory=list)
    user: str = ""
    """UID:GID. Empty for that of the image."""
    fs_group: int | None = None
    grace_s: float = 10.0
    projections: dict[str, Projection] = field(default_factory=dict)
    """By path."""


def output(*command: object, **options: Any) -> str:
    """Run a command that must succeed, and return its standard output."""
    return subprocess.run([*map(str, command)], check=True, stdout=subprocess.PIPE, text=True, timeout=300,
                          **options).stdout


def from_compose(file: str, variables: dict[str, str]) -> list[Spec]:
    """Validate a file in conf/ with these variables, and return its services."""
    program = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    text = output(*program, "-f", ROOT / "conf" / file, "config", "--format=json", env=os.environ | variables)
    return [
        Spec(
            name, service["command"], service["environment"], {it["target"]: it["source"] for it in service["volumes"]},
            checks=[service["healthcheck"]["test"][1:]],
            grace_s=float(service["stop_grace_period"].removesuffix("s")),
        )
        for name, service in json.loads(text)["services"].items()
    ]


def render(*settings: str | Path) -> list[dict[str, Any]]:
    """Lint the chart with these values or files of values, and return its objects."""
    flags = [f"--values={it}" if isinstance(it, Path) else f"--set={it}" for it in settings]
    output("helm", "lint", "--strict", CHART, *flags)
    return list(filter(None, yaml.safe_load_all(output("helm", "template", "test", CHART, "-n", NAMESPACE, *flags))))


def from_chart(*settings: str | Path, secrets: dict[str, dict[str, str]] | None = None) -> list[Spec]:
    """Return the pods of the chart with these values. `secrets` are those that the values name."""
    objects = {(it["kind"], it["metadata"]["name"]): it for it in render(*settings)}
    ((name, stateful),) = ((name, it["spec"]) for (kind, name), it in objects.items() if kind == "StatefulSet")
    assert objects["Service", stateful["serviceName"]]["spec"]["publishNotReadyAddresses"]
    assert stateful["podManagementPolicy"] == "Parallel"
    pod = stateful["template"]["spec"]
    (container,) = pod["containers"]
    ports = {it["name"]: it["containerPort"] for it in container["ports"]}
    probes = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
    claims = {it["metadata"]["name"] for it in stateful["volumeClaimTemplates"]}
    security = pod["securityContext"]
    urls = [f"{it['scheme'].lower()}://{POD_IP}:{ports[it['port']]}{it['path']}" for it in probes]
    paths = {it["name"]: it["mountPath"] for it in container["volumeMounts"]}
    projections = {}
    for it in pod["volumes"]:
        if source := it.get("secret") or it.get("configMap"):
            files = secrets[source["secretName"]] if "secret" in it else objects["ConfigMap", source["name"]]["data"]
            projections[paths[it["name"]]] = Projection(files, source.get("defaultMode", 0o644))

    def environment(pod_name: str) -> dict[str, str]:
        values: dict[str, str] = {}
        for it in container["env"]:
            if "value" in it:
                values[it["name"]] = re.sub(r"\$\((\w+)\)", lambda match: values[match[1]], it["value"])
            elif secret := it["valueFrom"].get("secretKeyRef"):
                values[it["name"]] = base64.b64decode(objects["Secret", secret["name"]]["data"][secret["key"]]).decode()
            else:
                values[it["name"]] = {"metadata.name": pod_name}[it["valueFrom"]["fieldRef"]["fieldPath"]]
        return values

    return [
        Spec(
            f"{pod_name}.{stateful['serviceName']}.{NAMESPACE}.svc", container["args"], environment(pod_name),
            {it["mountPath"]: f"{it['name']}-{pod_name}" for it in container["volumeMounts"] if it["name"] in claims},
            checks=[["curl", "-fsSk", "-m5", it] for it in urls],  # a kubelet verifies no certificate
            init_commands=[it["args"] for it in pod["initContainers"]],
            user=f"{security['runAsUser']}:{security['runAsGroup']}", fs_group=security["fsGroup"],
            grace_s=pod["terminationGracePeriodSeconds"], projections=projections,
        )
        for pod_name in (f"{name}-{number}" for number in range(stateful["replicas"]))
    ]
