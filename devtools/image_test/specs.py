"""Reads what to run from the compose files and the rendered chart. Needs docker-compose and helm, but no engine."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from typing import Any

import yaml

from devtools.harness.cluster import ROOT

CHART = ROOT / "conf/helm/p2pfs"
NAMESPACE = "storage"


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


def render(*settings: str) -> list[dict[str, Any]]:
    """Lint the chart with these values, and return its objects."""
    flags = [f"--set={it}" for it in settings]
    output("helm", "lint", "--strict", CHART, *flags)
    return list(filter(None, yaml.safe_load_all(output("helm", "template", "test", CHART, "-n", NAMESPACE, *flags))))


def from_chart(*settings: str) -> list[Spec]:
    """Return the pods of the chart with these values."""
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
            checks=[["curl", "-fsS", "-m5", f"http://127.0.0.1:{ports[it['port']]}{it['path']}"] for it in probes],
            init_commands=[it["args"] for it in pod["initContainers"]],
            user=f"{security['runAsUser']}:{security['runAsGroup']}", fs_group=security["fsGroup"],
            grace_s=pod["terminationGracePeriodSeconds"],
        )
        for pod_name in (f"{name}-{number}" for number in range(stateful["replicas"]))
    ]
