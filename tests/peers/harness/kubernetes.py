"""A real Kubernetes API server with etcd and its controllers, without containers.

Everything runs in a network namespace of its own, which has only loopback. Pods have their
addresses there (`kubelet.py`), so nodes and clients have to run in `Cluster.place` too.
"""

import json
import os
import secrets
import shutil
import socket
import ssl
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import httpx
import pytest
import yaml

from tests.fakes.certificates import Authority
from tests.peers.harness.backends import accepts, require
from tests.peers.harness.child import PATIENCE_S, PYTHON, REPOSITORY, Child, wait_until
from tests.peers.harness.kubelet import MACHINE, POD_NETWORK, POD_PORT
from tests.peers.harness.network import Namespace, skip_without_namespaces

PROGRAMS = Path(os.environ.get("MESHLB_TEST_KUBERNETES") or REPOSITORY / "build/kubernetes/bin")
"""Where `.ci/kubernetes` installs them; PATH is searched next."""

MANIFESTS = REPOSITORY / "docker" / "kustomize" / "controller"

API_PORT = 6443
CONTROLLERS = (
    *("endpointslice", "deployment", "replicaset", "statefulset", "serviceaccount"),
    *("job", "garbage-collector"),
)
GROUPS = {
    "Deployment": "apis/apps/v1",
    "StatefulSet": "apis/apps/v1",
    "EndpointSlice": "apis/discovery.k8s.io/v1",
    "Ingress": "apis/networking.k8s.io/v1",
    "IngressClass": "apis/networking.k8s.io/v1",
    "CustomResourceDefinition": "apis/apiextensions.k8s.io/v1",
    **dict.fromkeys(
        ("GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute", "ReferenceGrant", "BackendTLSPolicy"),
        "apis/gateway.networking.k8s.io/v1",
    ),
    "XBackendTrafficPolicy": "apis/gateway.networking.x-k8s.io/v1alpha1",
}
"""Where the kinds are that do not belong to the core API."""

AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "userGroups": ["system:serviceaccounts"]}],
}

GO_RUNTIME = {"GOGC": "400", "GOMAXPROCS": "1"}
"""With fewer collections and no spinning threads, the control plane needs less CPU time."""

Object = dict[str, Any]


def program(name: str) -> str:
    """Return the path of a program; skip the test if it is missing."""
    found = shutil.which(name, path=PROGRAMS) or shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed; .ci/kubernetes installs it")
    return found


class Cluster:
    """A context manager that starts the control plane, and applies `MANIFESTS` to it.

    Its processes outlive a test, so the tests of a module can share them.
    """

    def __init__(self, folder: Path) -> None:
        """Prepare the files; skip the test where a program or a network namespace is lacking."""
        for name in ("kube-apiserver", "kube-controller-manager", "kubectl", "etcd"):
            program(name)
        require("ip")
        with skip_without_namespaces():
            self.place = Namespace()
        self.place.ip("link set lo up", f"route add local {POD_NETWORK} dev lo")
        self.folder = folder
        self.url = f"https://127.0.0.1:{API_PORT}"
        self.ca_file = folder / "certificates" / "apiserver.crt"
        self.admin_token = secrets.token_hex(16)
        self.authority = Authority(folder)
        """Signs the certificates in Secrets."""
        self.children: list[Child] = []
        self._write_files()
        self._etcd = self._child("etcd", program("etcd"), *self._etcd_options())
        self._api = self._child("api", program("kube-apiserver"), *self._api_options())
        self._controllers = self._child(
            "controllers",
            program("kube-controller-manager"),
            *(f"--kubeconfig={folder}/admin.conf", "--secure-port=0", "--leader-elect=false"),
            *("--kube-api-qps=500", "--kube-api-burst=500"),
            f"--controllers={','.join(f'{name}-controller' for name in CONTROLLERS)}",
        )
        self._kubelet = self._child(
            "kubelet",
            *(PYTHON, "-m", "tests.peers.harness.kubelet"),
            *(self.url, self.admin_token, str(self.ca_file)),
        )
        self._client: httpx.Client | None = None

    def __enter__(self) -> Self:
        try:
            self._etcd.start()
            self.start_api()
            self._kubelet.start()
            self.create({"kind": "Node", "metadata": {"name": MACHINE}})
            self.apply_manifests("load-balancer")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for child in reversed(self.children):
            child.kill()
        if self._client is not None:
            self._client.close()
        self.place.close()

    def adopt(self, child: Child) -> None:
        """Let a process live as long as the cluster, and no longer."""
        child.is_shared = True
        self.children.append(child)

    def show_logs_on_failure(self) -> None:
        """Count the processes among those of the current test."""
        Child.started += [child for child in self.children if child not in Child.started]

    def stop_api(self, *, gracefully: bool = False) -> None:
        """Stop the API server, and the controllers, which would be slow to notice its return.

        A graceful stop ends each watch as if its time were over.
        """
        self._controllers.kill()
        if gracefully:
            self._api.terminate()
        self._api.kill()

    def start_api(self) -> None:
        """Start the API server, wait until it is ready, and start the controllers."""
        self._api.start()
        wait_until(self._is_ready, "the API server is ready")
        self._controllers.start()

    def _is_ready(self) -> bool:
        assert self._api.is_running, f"the API server ended: {self._api.output()[-2000:]}"
        try:
            return accepts(API_PORT, place=self.place) and self.request("GET", "/readyz").is_success
        except httpx.TransportError:
            return False

    def request(self, method: str, path: str, **options: Any) -> httpx.Response:
        """Send a request as the administrator."""
        if self._client is None:
            self._client = httpx.Client(
                base_url=self.url,
                verify=ssl.create_default_context(cafile=self.ca_file),
                headers={"Authorization": f"Bearer {self.admin_token}"},
                timeout=PATIENCE_S,
                trust_env=False,
            )
        with self.place.entered():
            return self._client.request(method, path, **options)

    def _call(self, method: str, path: str, *, may_be_gone: bool = False, **options: Any) -> Object:
        response = self.request(method, path, **options)
        if may_be_gone and response.status_code == httpx.codes.NOT_FOUND:
            return {}
        assert response.is_success, f"{method} {path}: {response.status_code} {response.text}"
        return dict(response.json())

    def kubectl(self, *words: str) -> str:
        """Run a command that has to succeed without a warning; return its output."""
        argv = [program("kubectl"), f"--kubeconfig={self.folder}/admin.conf"]
        argv += [f"--cache-dir={self.folder}/cache", *words]
        return self._run(argv)

    def apply_manifests(self, component: str) -> str:
        """Apply `MANIFESTS` with one of their components; return the output."""
        overlay = self.folder / "overlay"
        overlay.mkdir(exist_ok=True)
        base = os.path.relpath(MANIFESTS, overlay.resolve())
        kustomization = {"resources": [base], "components": [f"{base}/../{component}"]}
        (overlay / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
        return self.kubectl("apply", "-k", str(overlay))

    def helm(self, *words: str) -> str:
        """Run a command that has to succeed without a warning; return its output."""
        argv = [program("helm"), f"--kubeconfig={self.folder}/admin.conf", *words]
        return self._run(["env", f"KUBECACHEDIR={self.folder}/cache", *argv])

    def _run(self, argv: list[str]) -> str:
        with self.place.entered():
            done = subprocess.run(argv, capture_output=True, text=True, timeout=PATIENCE_S)
        assert (done.returncode, done.stderr) == (0, ""), f"{argv}: {done.stderr}"
        return done.stdout

    def create(self, *objects: Object) -> None:
        for each in objects:
            version = GROUPS.get(each["kind"], "v1").removeprefix("apis/")
            path = path_of(each["kind"], each["metadata"].get("namespace", ""))
            self._call("POST", path, json={"apiVersion": version, **each})

    def get(self, kind: str, name: str) -> Object:
        """Return an object; `name` is NAMESPACE/NAME here and below, if it has a namespace."""
        return self._call("GET", _path_by_name(kind, name))

    def items(self, kind: str, namespace: str = "", **query: str) -> list[Object]:
        return list(self._call("GET", path_of(kind, namespace), params=query)["items"])

    def patch(
        self, kind: str, name: str, changes: Object, *, part: str = "", may_be_gone: bool = False
    ) -> None:
        """Merge `changes` into an object, or into a part of it such as `/status`."""
        merge = {"Content-Type": "application/merge-patch+json"}
        self._call(
            "PATCH",
            _path_by_name(kind, name) + part,
            json=changes,
            headers=merge,
            may_be_gone=may_be_gone,
        )

    def delete(self, kind: str, name: str, **query: int) -> None:
        self._call("DELETE", _path_by_name(kind, name), params=query)

    def new_token(self, account: str = "meshlb/meshlb") -> str:
        """Return another token for a service account, by default that of `MANIFESTS`."""
        path = f"{_path_by_name('ServiceAccount', account)}/token"
        request = {"spec": {"expirationSeconds": 24 * 3600}}
        return str(self._call("POST", path, json=request)["status"]["token"])

    def audit(self) -> list[Object]:
        """Return the API server's record of the requests by service accounts."""
        *lines, _unfinished = (self.folder / "audit.log").read_text().split("\n")
        return [json.loads(line) for line in lines]

    def serves(self, address: str) -> bool:
        """Return whether the pod with this address still accepts connections."""
        with self.place.entered(), socket.socket() as probe:
            return probe.connect_ex((address, POD_PORT)) == 0

    def _child(self, name: str, *argv: str) -> Child:
        child = Child(name, argv, self.folder / f"{name}.log", GO_RUNTIME, place=self.place)
        self.adopt(child)
        return child

    def _write_files(self) -> None:
        self._signer = self.authority.sign("service-accounts")
        (self.folder / "tokens.csv").write_text(f"{self.admin_token},admin,1,system:masters\n")
        server = {"server": self.url, "certificate-authority": str(self.ca_file)}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self.admin_token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        files: Mapping[str, Object] = {"admin.conf": kubeconfig, "audit.yaml": AUDIT_POLICY}
        for name, content in files.items():
            (self.folder / name).write_text(yaml.safe_dump(content))

    def _etcd_options(self) -> list[str]:
        clients, peers = "http://127.0.0.1:2379", "http://127.0.0.1:2380"
        return [
            *(f"--data-dir={self.folder}/etcd", "--unsafe-no-fsync"),
            *("--heartbeat-interval=20", "--election-timeout=100"),
            *(f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"),
            *(f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"),
            f"--initial-cluster=default={peers}",
        ]

    def _api_options(self) -> list[str]:
        return [
            *("--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={self.ca_file.parent}"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"),
            *(f"--secure-port={API_PORT}", "--endpoint-reconciler-type=none"),
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={self._signer.cert}",
            f"--service-account-signing-key-file={self._signer.key}",
            "--service-cluster-ip-range=10.0.0.0/16",
            *("--authorization-mode=RBAC", "--anonymous-auth=false"),
            f"--token-auth-file={self.folder}/tokens.csv",
            "--shutdown-watch-termination-grace-period=1s",
            "--disable-admission-plugins=ServiceAccount",
            f"--audit-policy-file={self.folder}/audit.yaml",
            f"--audit-log-path={self.folder}/audit.log",
        ]


def path_of(kind: str, namespace: str = "") -> str:
    """Return the API's path for the objects of a kind, in one namespace or in all."""
    within = f"/namespaces/{namespace}" if namespace else ""
    return f"/{GROUPS.get(kind, 'api/v1')}{within}/{plural_of(kind)}"


def plural_of(kind: str) -> str:
    return kind.lower().replace("policy", "policie") + ("es" if kind.endswith("s") else "s")


def _path_by_name(kind: str, name: str) -> str:
    namespace, _, own = name.rpartition("/")
    return f"{path_of(kind, namespace)}/{own}"
