"""What users of Kubernetes create: Deployments, Services, Ingress objects and Secrets.

A name is NAMESPACE/NAME, as in meshlb's status.
"""

import base64
import secrets
from collections.abc import Iterator, Mapping

from tests.fakes.certificates import Authority
from tests.peers.harness.child import wait_until
from tests.peers.harness.kubelet import MACHINE, POD_PORT
from tests.peers.harness.kubernetes import Cluster, Object

ANNOTATION_PREFIX = "nginx.ingress.kubernetes.io/"

UNTIL_ENDED_S = 3600.0
"""A drain that outlasts every test: a deleted pod serves until `App.end` is called."""


def metadata(name: str, **more: object) -> Object:
    namespace, _, own = name.rpartition("/")
    return {"name": own, **({"namespace": namespace} if namespace else {}), **more}


def namespace(name: str) -> Object:
    return {"kind": "Namespace", "metadata": metadata(name)}


def ingress_class(name: str = "nginx") -> Object:
    """Return the class that ingress-nginx installs."""
    spec = {"controller": "k8s.io/ingress-nginx"}
    return {"kind": "IngressClass", "metadata": metadata(name), "spec": spec}


def service(name: str, app: str, port: int = 80) -> Object:
    """Return a Service for the pods of `app`, with one port named `http`."""
    ports = [{"name": "http", "port": port, "targetPort": POD_PORT}]
    spec = {"selector": {"app": app}, "ports": ports}
    return {"kind": "Service", "metadata": metadata(name), "spec": spec}


def backend(service: str, port: int | str = 80) -> Object:
    key = "number" if isinstance(port, int) else "name"
    return {"service": {"name": service, "port": {key: port}}}


def path(text: str, to: Object, kind: str = "Prefix") -> Object:
    return {"path": text, "pathType": kind, "backend": to}


def rule(host: str, *paths: Object) -> Object:
    return {"host": host, "http": {"paths": list(paths)}}


def ingress(name: str, annotations: Mapping[str, str] | None = None, **spec: object) -> Object:
    """Return an Ingress of class `nginx`; `annotations` are those of ingress-nginx."""
    prefixed = {ANNOTATION_PREFIX + key: value for key, value in (annotations or {}).items()}
    return {
        "kind": "Ingress",
        "metadata": metadata(name, annotations=prefixed),
        "spec": {"ingressClassName": "nginx", **spec},
    }


def host_of(name: str) -> str:
    """Return the host of `site(name)`."""
    namespace, own = name.split("/")
    return f"{own}.{namespace}.test"


def site(
    name: str,
    service: str,
    annotations: Mapping[str, str] | None = None,
    *,
    tls: bool = False,
    **spec: object,
) -> Object:
    """Return an Ingress that leads a host of its own to a Service; its Secret has its name."""
    host = host_of(name)
    if tls:
        spec["tls"] = [{"hosts": [host], "secretName": name.split("/")[1]}]
    return ingress(name, annotations, rules=[rule(host, path("/", backend(service)))], **spec)


def secret(name: str, files: Mapping[str, bytes], kind: str = "Opaque") -> Object:
    data = {key: base64.b64encode(value).decode() for key, value in files.items()}
    return {"kind": "Secret", "metadata": metadata(name), "type": kind, "data": data}


def tls_secret(name: str, authority: Authority, host: str = "") -> Object:
    """Return a Secret with a new certificate for `host`, by default that of `site(name)`."""
    files = authority.sign(host or host_of(name))
    pair = {"tls.crt": files.cert.read_bytes(), "tls.key": files.key.read_bytes()}
    return secret(name, pair, "kubernetes.io/tls")


def addresses_in_status(cluster: Cluster, name: str) -> list[str]:
    """Return the addresses and host names at which an Ingress says that it is served."""
    listed = cluster.get("Ingress", name)["status"]["loadBalancer"].get("ingress", [])
    return sorted(each.get("ip") or each["hostname"] for each in listed)


class App:
    """A Deployment, and a Service of the same name."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        *,
        replicas: int = 1,
        port: int = 80,
        drain_s: float = UNTIL_ENDED_S,
    ) -> None:
        """Create both; `wait_settled` waits for the pods."""
        self.cluster, self.replicas = cluster, replicas
        self.namespace, self.name = name.split("/")
        self._replaced: set[str] = set()
        self._addresses: dict[str, str] = {}
        labels = {"app": self.name}
        pod = {
            "metadata": {"labels": labels, "annotations": {"drain": str(drain_s)}},
            "spec": {
                "nodeName": MACHINE,
                "terminationGracePeriodSeconds": int(2 * UNTIL_ENDED_S),
                "containers": [{"name": "app", "image": "app"}],
            },
        }
        spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}
        deployment = {"kind": "Deployment", "metadata": metadata(name), "spec": spec}
        cluster.create(deployment, service(name, self.name, port))

    def pods(self) -> dict[str, Object]:
        """Return the pods that have started, by name."""
        listed = self.cluster.items("Pod", self.namespace, labelSelector=f"app={self.name}")
        pods = {pod["metadata"]["name"]: pod for pod in listed if "podIP" in pod["status"]}
        self._addresses |= {name: pod["status"]["podIP"] for name, pod in pods.items()}
        return pods

    def ending(self) -> set[str]:
        """Return the pods that were deleted and still serve."""
        return {name for name, pod in self.pods().items() if "deletionTimestamp" in pod["metadata"]}

    def staying(self) -> set[str]:
        """Return the pods that were not deleted."""
        pods = self.pods()
        return {name for name in pods if "deletionTimestamp" not in pods[name]["metadata"]}

    def serves(self, pod: str) -> bool:
        """Return whether a pod still accepts connections; for a known pod, without the API."""
        if pod not in self._addresses:
            self.pods()
        return pod in self._addresses and self.cluster.serves(self._addresses[pod])

    def is_settled(self) -> bool:
        """Return whether the latest `roll` or `scale` is done, apart from pods that are ending."""
        staying = self.staying()
        return len(staying) == self.replicas and not staying & self._replaced

    def wait_settled(self) -> set[str]:
        """Wait for `is_settled`, and return the pods that stay."""
        wait_until(self.is_settled, f"{self.name} has {self.replicas} current pods")
        return self.staying()

    def roll(self) -> None:
        """Begin to replace all pods, as `kubectl rollout restart` does."""
        self._replaced = set(self.pods())
        self._change(template={"metadata": {"annotations": {"restart": secrets.token_hex(4)}}})

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        self._change(replicas=replicas)

    def set_ready(self, pod: str, is_ready: bool) -> None:
        """Report the result of a pod's readiness probe."""
        status = {"conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.cluster.patch("Pod", f"{self.namespace}/{pod}", {"status": status}, part="/status")

    def end(self, pods: set[str]) -> None:
        """Stop these pods now."""
        for pod in pods:
            self.cluster.delete("Pod", f"{self.namespace}/{pod}", gracePeriodSeconds=0)

    def _change(self, **spec: object) -> None:
        self.cluster.patch("Deployment", f"{self.namespace}/{self.name}", {"spec": spec})


def churn(app: App, changes: int) -> Iterator[tuple[str, int]]:
    """Create an Ingress, give it TLS, delete it, and so on, for the Service of `app`.

    After each change, yield the host and the status with which plain HTTP is answered from now on.
    """
    cluster = app.cluster
    for change in range(changes):
        name = f"{app.namespace}/other{change // 3}"
        if change % 3 == 0:
            cluster.create(site(name, app.name))
        elif change % 3 == 1:
            cluster.create(tls_secret(name, cluster.authority))
            cluster.patch("Ingress", name, {"spec": site(name, app.name, tls=True)["spec"]})
        else:
            cluster.delete("Ingress", name)
        yield host_of(name), (200, 308, 404)[change % 3]
