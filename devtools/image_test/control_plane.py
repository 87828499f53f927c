"""Runs etcd, Kubernetes' API server and its controllers on loopback. There is no kubelet, so no pod runs."""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import free_port, wait_until
from devtools.image_test.specs import NAMESPACE, output

START_S = 180.0


class ControlPlane:
    """A client with a kubeconfig of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port, self.token = folder, free_port(), secrets.token_hex(16)
        self.certificate, self.key = self_signed(folder)
        self.kubeconfig = folder / "kubeconfig"
        server = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self.certificate)}
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
        }))

    def request(self, method: str, path: str, body: Any = None) -> bytes:
        """Return the body of a successful response. Raises OSError."""
        context = ssl.create_default_context(cafile=self.certificate)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", self.port, timeout=60, context=context)) as it:
            headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
            it.request(method, path, body and json.dumps(body), headers)
            response = it.getresponse()
            if response.status >= 300:
                raise OSError(f"{method} {path}: {response.read().decode()}")
            return response.read()

    def has(self, path: str) -> bool:
        """Return whether a GET succeeds."""
        with contextlib.suppress(OSError):
            return bool(self.request("GET", path))
        return False

    def objects(self, resource: str, group: str = "", labels: dict[str, str] | None = None) -> dict[str, Any]:
        """Return the namespace's objects of a kind, by name."""
        selector = ",".join(map("=".join, (labels or {}).items()))
        path = f"{f'/apis/{group}' if group else '/api'}/v1/namespaces/{NAMESPACE}/{resource}?labelSelector={selector}"
        return {it["metadata"]["name"]: it for it in json.loads(self.request("GET", path))["items"]}

    def helm(self, *arguments: object) -> None:
        """Run helm, without the variables that could point it at another cluster."""
        variables = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}
        output("helm", f"--kubeconfig={self.kubeconfig}", *arguments, env=variables)


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Start the servers, with their data and logs in `folder`."""
    def start(*command: str) -> None:
        with (folder / f"{command[0]}.log").open("w") as log:
            process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=log, stderr=log))
        stack.callback(process.kill)

    plane, etcd = ControlPlane(folder), f"http://127.0.0.1:{free_port()}"
    (folder / "tokens.csv").write_text(f"{plane.token},test,test,system:masters\n")
    with contextlib.ExitStack() as stack:
        start("etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", "--unsafe-no-fsync",
              f"--listen-peer-urls=http://127.0.0.1:{free_port()}")
        start(
            "kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", f"--secure-port={plane.port}",
            "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--token-auth-file=tokens.csv",
            f"--tls-cert-file={plane.certificate}", f"--tls-private-key-file={plane.key}",
            f"--service-account-key-file={plane.certificate}", f"--service-account-signing-key-file={plane.key}",
            "--service-account-issuer=https://localhost", "--service-cluster-ip-range=10.96.0.0/24",
        )
        wait_until(lambda: plane.has("/readyz"), START_S, "the API server is ready")
        start("kube-controller-manager", f"--kubeconfig={plane.kubeconfig}", "--secure-port=0", "--leader-elect=false",
              "--controllers=statefulset,endpointslice,serviceaccount")
        yield plane
