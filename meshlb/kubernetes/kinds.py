"""The kinds of Kubernetes objects that a node watches, and the fields that it keeps of each.

To save memory and work, each object is trimmed to the fields that meshlb reads; changes to other
fields are ignored. Trimmed objects are saved on disk, so changing their form needs a new
`saved_copy.FORMAT`. Adding a key does not, if its readers cope with objects that lack it.
"""

import base64
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import MappingProxyType
from typing import Final, NamedTuple

from meshlb.core.access import password_hashes
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.terminating_pods import is_backend, is_terminating
from meshlb.records import dataclass

SERVICE_LABEL: Final = "kubernetes.io/service-name"
"""The label by which an EndpointSlice names its Service."""
GATEWAY_ANNOTATION: Final = "meshlb.io/gateway"
"""The annotation by which a Service that meshlb has created names its Gateway."""
OWN_PREFIX: Final = "meshlb"
"""The prefix of meshlb's own labels and annotations."""

_STATUS_KEYS: Final = ("addresses", "status", "version")
"""The keys of a trimmed object that change when its status is written."""
_CLASS_ANNOTATION: Final = "kubernetes.io/ingress.class"
_DEFAULT_ANNOTATION: Final = "ingressclass.kubernetes.io/is-default-class"
_SECRET_KEYS: Final = ("tls.crt", "tls.key", "auth", "ca.crt", "ca.crl")
_HASH_CHARACTERS_MAX: Final = 256
"""A longer Base64 value in a Secret cannot be a password hash."""


class Name(NamedTuple):
    """The name of an object; `namespace` is empty if the object is cluster-scoped."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    @classmethod
    def of(cls, manifest: Object) -> Name:
        """Return the name of an object as the API server sends it."""
        return cls(manifest["metadata"].get("namespace", ""), manifest["metadata"]["name"])


@dataclass(frozen=True, slots=True, eq=False)
class Kind:
    """A kind of Kubernetes object, and how to list it.

    Attributes:
        group: the URL path of its API group and version, such as `/api/v1`.
        plural: the resource's name in URLs, such as `services`.
        trim: trims an object from the API server to the fields that a node keeps.
        query: the query parameters that select the objects which can matter.
        name: its `kind` in manifests, such as `HTTPRoute`.
        older_groups: the paths to try instead of `group` in clusters with older CRDs.
        is_optional: whether a node works without this kind, if its CRD is not installed or RBAC
            forbids reading it.
    """

    group: str
    plural: str
    trim: Callable[[Object], Object]
    query: Mapping[str, str]
    name: str = ""
    older_groups: tuple[str, ...] = ()
    is_optional: bool = False

    def path(self, namespace: str, group: str = "") -> str:
        """Return the URL path of the objects in `namespace`, or in all namespaces if it is empty.

        `group` replaces the kind's own API group and version.
        """
        namespace_segment = f"/namespaces/{namespace}" if namespace else ""
        return f"{group or self.group}{namespace_segment}/{self.plural}"


def without_status(obj: Object | None) -> Object | None:
    """Return the part of an object that stays the same when its status is written."""
    return obj and {key: value for key, value in obj.items() if key not in _STATUS_KEYS}


def _load_balancer_addresses(manifest: Object) -> list[str]:
    """Return the addresses of the load balancer in the status of an Ingress or a Service."""
    entries = manifest.get("status", {}).get("loadBalancer", {}).get("ingress", ())
    return sorted(filter(None, (entry.get("ip") or entry.get("hostname") for entry in entries)))


def _trim_ingress(manifest: Object) -> Object:
    metadata = manifest["metadata"]
    spec = dict(manifest["spec"])
    annotations = dict(metadata.get("annotations", {}))
    annotations.pop("kubectl.kubernetes.io/last-applied-configuration", None)
    class_annotation = annotations.pop(_CLASS_ANNOTATION, "")
    return {
        "uid": metadata["uid"],
        "created": metadata["creationTimestamp"],
        "class": spec.pop("ingressClassName", "") or class_annotation,
        "annotations": annotations,
        "spec": spec,
        "addresses": _load_balancer_addresses(manifest),
    }


def _trim_ingress_class(manifest: Object) -> Object:
    return {
        "is_default": manifest["metadata"].get("annotations", {}).get(_DEFAULT_ANNOTATION) == "true"
    }


def _trim_service(manifest: Object) -> Object:
    spec = manifest["spec"]
    # TCP comes first, as UDP may have a port of the same number.
    ports = sorted(spec.get("ports") or (), key=lambda port: port.get("protocol") != "TCP")
    gateway = manifest.get("metadata", {}).get("annotations", {}).get(GATEWAY_ANNOTATION)
    return {
        **({"gateway": gateway} if gateway else {}),
        **({"has_load_balancer": True} if spec.get("type") == "LoadBalancer" else {}),
        "ports": [[port.get("name", ""), port["port"]] for port in ports],
        # In `reversed` order the TCP port comes last, and so wins among ports of one number.
        "targets": {str(port["port"]): port.get("targetPort") for port in reversed(ports)},
        "app_protocols": {
            str(port["port"]): port["appProtocol"]
            for port in reversed(ports)
            if port.get("appProtocol")
        },
        "external": spec.get("externalName", "") if spec.get("type") == "ExternalName" else "",
        # A headless Service has the `clusterIP` "None".
        "cluster_ip": "" if spec.get("clusterIP") == "None" else spec.get("clusterIP", ""),
        "addresses": _load_balancer_addresses(manifest) or sorted(spec.get("externalIPs", ())),
    }


def _trim_slice(manifest: Object) -> Object:
    return {
        "service": manifest["metadata"].get("labels", {}).get(SERVICE_LABEL, ""),
        "family": manifest["addressType"],
        "ports": {port.get("name", ""): port.get("port") for port in manifest.get("ports") or ()},
        "endpoints": [_endpoint(endpoint) for endpoint in manifest.get("endpoints") or ()],
    }


def _endpoint(manifest: Object) -> Object:
    """Trim one endpoint of an EndpointSlice, which normally stands for a pod."""
    conditions = manifest.get("conditions", {})
    return {
        "name": manifest.get("targetRef", {}).get("name", ""),
        "ip": manifest["addresses"][0],  # Kubernetes defines no meaning for further addresses.
        "serves": is_backend(conditions),
        "is_ending": is_terminating(conditions),  # The copies on disk fix this key's name.
    }


def _trim_secret(manifest: Object) -> Object:
    values = manifest.get("data", {})
    trimmed = {key: value for key, value in values.items() if key in _SECRET_KEYS}
    # With `auth-secret-type: auth-map` each key is a user, and its value a password hash. Other
    # values are blanked, so that unrelated secrets stay out of memory.
    users = {key: value if _is_password_hash(value) else "" for key, value in values.items()}
    return {**trimmed, "users": users} if any(users.values()) else trimmed


def _is_password_hash(encoded: str | None) -> bool:
    """Return whether a Secret's Base64 value is a password hash that meshlb can check."""
    if not encoded or len(encoded) > _HASH_CHARACTERS_MAX:
        return False
    try:
        return not password_hashes.fault_of(base64.b64decode(encoded).strip())
    except ValueError:  # One malformed value must not end the watch of all Secrets.
        return False


def _trim_config_map(manifest: Object) -> Object:
    return dict(manifest.get("data") or {})


def _trim_ca_config_map(manifest: Object) -> Object:
    # Each namespace has a ConfigMap with the cluster's CA; interning keeps only one copy in memory.
    return {"ca.crt": sys.intern((manifest.get("data") or {}).get("ca.crt", ""))}


def _trim_namespace(manifest: Object) -> Object:
    return {"labels": manifest["metadata"].get("labels") or {}}


def _trim_gateway_object(manifest: Object) -> Object:
    metadata = manifest["metadata"]
    annotations = metadata.get("annotations") or {}
    return {
        "uid": metadata["uid"],
        "created": metadata["creationTimestamp"],
        "generation": metadata.get("generation", 1),
        "version": metadata.get("resourceVersion", ""),
        "annotations": {
            key: value for key, value in annotations.items() if key.startswith(OWN_PREFIX)
        },
        "spec": manifest.get("spec") or {},
        "status": manifest.get("status") or {},
    }


_NO_SELECTOR: Final = MappingProxyType[str, str]({})
_NETWORKING: Final = "/apis/networking.k8s.io/v1"

INGRESSES: Final = Kind(_NETWORKING, "ingresses", _trim_ingress, _NO_SELECTOR, "Ingress")
INGRESS_CLASSES: Final = Kind(_NETWORKING, "ingressclasses", _trim_ingress_class, _NO_SELECTOR)
SERVICES: Final = Kind("/api/v1", "services", _trim_service, _NO_SELECTOR, "Service")
SLICES: Final = Kind("/apis/discovery.k8s.io/v1", "endpointslices", _trim_slice, _NO_SELECTOR)
SECRETS: Final = Kind(
    "/api/v1",
    "secrets",
    _trim_secret,
    {"fieldSelector": "type!=helm.sh/release.v1,type!=kubernetes.io/service-account-token"},
)


def _gateway_kind(name: str, plural: str, *versions: str, domain: str = "k8s.io") -> Kind:
    """Return a kind of the Gateway API; `versions` has the preferred API version first."""
    group, *older_groups = (f"/apis/gateway.networking.{domain}/{version}" for version in versions)
    return Kind(
        group,
        plural,
        _trim_gateway_object,
        _NO_SELECTOR,
        name,
        tuple(older_groups),
        is_optional=True,
    )


GATEWAY_CLASSES: Final = _gateway_kind("GatewayClass", "gatewayclasses", "v1", "v1beta1")
GATEWAYS: Final = _gateway_kind("Gateway", "gateways", "v1", "v1beta1")
HTTP_ROUTES: Final = _gateway_kind("HTTPRoute", "httproutes", "v1", "v1beta1")
GRPC_ROUTES: Final = _gateway_kind("GRPCRoute", "grpcroutes", "v1", "v1alpha2")
REFERENCE_GRANTS: Final = _gateway_kind("ReferenceGrant", "referencegrants", "v1", "v1beta1")
BACKEND_TLS_POLICIES: Final = _gateway_kind(
    "BackendTLSPolicy", "backendtlspolicies", "v1", "v1alpha3"
)
BACKEND_TRAFFIC_POLICIES: Final = _gateway_kind(
    "XBackendTrafficPolicy", "xbackendtrafficpolicies", "v1alpha1", domain="x-k8s.io"
)
NAMESPACES: Final = Kind(
    "/api/v1", "namespaces", _trim_namespace, _NO_SELECTOR, "Namespace", is_optional=True
)
CA_CONFIG_MAPS: Final = Kind(
    "/api/v1", "configmaps", _trim_ca_config_map, _NO_SELECTOR, "ConfigMap", is_optional=True
)


def gateway_scopes(namespaces: Sequence[str]) -> list[tuple[Kind, str]]:
    """Return the (kind, namespace) pairs to watch for the Gateway API.

    If `namespaces` is empty, all are watched. The namespace "" means the whole cluster.
    """
    kinds = (GATEWAYS, HTTP_ROUTES, GRPC_ROUTES, REFERENCE_GRANTS, CA_CONFIG_MAPS)
    policies = (BACKEND_TLS_POLICIES, BACKEND_TRAFFIC_POLICIES)
    namespaced = [
        (kind, namespace) for namespace in namespaces or [""] for kind in (*kinds, *policies)
    ]
    return [(GATEWAY_CLASSES, ""), (NAMESPACES, ""), *namespaced]


GATEWAY_KINDS: Final[Mapping[str, Kind]] = MappingProxyType(
    {kind.name: kind for kind, _ in gateway_scopes(())}
)


@cache
def config_map_kind(name: str) -> Kind:
    """Return a `Kind` that selects ConfigMaps by name, so the RBAC role need not allow others."""
    return Kind(
        "/api/v1", "configmaps", _trim_config_map, {"fieldSelector": f"metadata.name={name}"}
    )
