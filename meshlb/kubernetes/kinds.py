"""The kinds of objects that a node watches, and the part of each that it keeps.

To save memory and work, each object is trimmed to the fields that meshlb reads; changes to other
fields are ignored. Trimmed objects are saved, so changing their form needs a new
`saved_copy.FORMAT`. A new key does not, if its readers can do without it.
"""

import base64
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import MappingProxyType
from typing import Final, NamedTuple

from meshlb.core.access import password_hashes
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.terminating_pods import is_terminating, serves
from meshlb.records import dataclass

SERVICE_LABEL: Final = "kubernetes.io/service-name"
GATEWAY_ANNOTATION: Final = "meshlb.io/gateway"
"""Names the Gateway for which a Service was made."""
OWN_PREFIX: Final = "meshlb"
"""The beginning of meshlb's own labels and annotations."""

_STATUS_KEYS: Final = ("addresses", "status", "version")
_CLASS_ANNOTATION: Final = "kubernetes.io/ingress.class"
_DEFAULT_ANNOTATION: Final = "ingressclass.kubernetes.io/is-default-class"
_SECRET_KEYS: Final = ("tls.crt", "tls.key", "auth", "ca.crt", "ca.crl")
_HASH_CHARACTERS_MAX: Final = 256
"""A longer Base64 value in a Secret cannot be a password hash."""


class Name(NamedTuple):
    """The name of an object; `namespace` is empty for those of the whole cluster."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    @classmethod
    def of(cls, whole: Object) -> "Name":
        """Return the name of an object as the API server sends it."""
        return cls(whole["metadata"].get("namespace", ""), whole["metadata"]["name"])


@dataclass(frozen=True, slots=True, eq=False)
class Kind:
    """A kind of object.

    Attributes:
        reduce: returns the part of an object that a node keeps.
        query: selects the objects that can matter.
        name: its name in manifests, such as `HTTPRoute`.
        older_groups: where clusters with older definitions serve the same objects.
        is_optional: a node works without it, if it is not defined or may not be read.
    """

    group: str
    plural: str
    reduce: Callable[[Object], Object]
    query: Mapping[str, str]
    name: str = ""
    older_groups: tuple[str, ...] = ()
    is_optional: bool = False

    def path(self, namespace: str, group: str = "") -> str:
        """Return the path of the objects in a namespace; with an empty one, of all objects."""
        within = f"/namespaces/{namespace}" if namespace else ""
        return f"{group or self.group}{within}/{self.plural}"


def without_status(obj: Object | None) -> Object | None:
    """Return the part of an object that stays the same when its status is written."""
    return obj and {key: value for key, value in obj.items() if key not in _STATUS_KEYS}


def _addresses(whole: Object) -> list[str]:
    """Return the addresses of the load balancer in the status of an Ingress or a Service."""
    listed = whole.get("status", {}).get("loadBalancer", {}).get("ingress", ())
    return sorted(filter(None, (each.get("ip") or each.get("hostname") for each in listed)))


def _ingress(whole: Object) -> Object:
    metadata = whole["metadata"]
    spec = dict(whole["spec"])
    annotations = dict(metadata.get("annotations", {}))
    annotations.pop("kubectl.kubernetes.io/last-applied-configuration", None)
    by_annotation = annotations.pop(_CLASS_ANNOTATION, "")
    return {
        "uid": metadata["uid"],
        "created": metadata["creationTimestamp"],
        "class": spec.pop("ingressClassName", "") or by_annotation,
        "annotations": annotations,
        "spec": spec,
        "addresses": _addresses(whole),
    }


def _ingress_class(whole: Object) -> Object:
    return {
        "is_default": whole["metadata"].get("annotations", {}).get(_DEFAULT_ANNOTATION) == "true"
    }


def _service(whole: Object) -> Object:
    spec = whole["spec"]
    # TCP comes first, as UDP may have a port of the same number.
    ports = sorted(spec.get("ports") or (), key=lambda each: each.get("protocol") != "TCP")
    gateway = whole.get("metadata", {}).get("annotations", {}).get(GATEWAY_ANNOTATION)
    return {
        **({"gateway": gateway} if gateway else {}),
        **({"has_load_balancer": True} if spec.get("type") == "LoadBalancer" else {}),
        "ports": [[each.get("name", ""), each["port"]] for each in ports],
        "targets": {str(each["port"]): each.get("targetPort") for each in reversed(ports)},
        "app_protocols": {
            str(each["port"]): each["appProtocol"]
            for each in reversed(ports)
            if each.get("appProtocol")
        },
        "external": spec.get("externalName", "") if spec.get("type") == "ExternalName" else "",
        "cluster_ip": "" if spec.get("clusterIP") == "None" else spec.get("clusterIP", ""),
        "addresses": _addresses(whole) or sorted(spec.get("externalIPs", ())),
    }


def _slice(whole: Object) -> Object:
    return {
        "service": whole["metadata"].get("labels", {}).get(SERVICE_LABEL, ""),
        "family": whole["addressType"],
        "ports": {each.get("name", ""): each.get("port") for each in whole.get("ports") or ()},
        "endpoints": [_endpoint(each) for each in whole.get("endpoints") or ()],
    }


def _endpoint(whole: Object) -> Object:
    conditions = whole.get("conditions", {})
    return {
        "name": whole.get("targetRef", {}).get("name", ""),
        "ip": whole["addresses"][0],  # Kubernetes gives further ones no meaning.
        "serves": serves(conditions),
        "is_ending": is_terminating(conditions),  # Saved copies have this key.
    }


def _secret(whole: Object) -> Object:
    values = whole.get("data", {})
    kept = {key: value for key, value in values.items() if key in _SECRET_KEYS}
    # With `auth-secret-type: auth-map` each key is a user. Other secrets stay out of memory.
    users = {key: value if _is_password_hash(value) else "" for key, value in values.items()}
    return {**kept, "users": users} if any(users.values()) else kept


def _is_password_hash(encoded: str | None) -> bool:
    if not encoded or len(encoded) > _HASH_CHARACTERS_MAX:
        return False
    try:
        return not password_hashes.fault_of(base64.b64decode(encoded).strip())
    except ValueError:  # One odd value must not end the watch of all Secrets.
        return False


def _config_map(whole: Object) -> Object:
    return dict(whole.get("data") or {})


def _ca_config_map(whole: Object) -> Object:
    # Each namespace has a copy of the cluster's CA.
    return {"ca.crt": sys.intern((whole.get("data") or {}).get("ca.crt", ""))}


def _namespace(whole: Object) -> Object:
    return {"labels": whole["metadata"].get("labels") or {}}


def _gateway_object(whole: Object) -> Object:
    metadata = whole["metadata"]
    annotations = metadata.get("annotations") or {}
    return {
        "uid": metadata["uid"],
        "created": metadata["creationTimestamp"],
        "generation": metadata.get("generation", 1),
        "version": metadata.get("resourceVersion", ""),
        "annotations": {k: v for k, v in annotations.items() if k.startswith(OWN_PREFIX)},
        "spec": whole.get("spec") or {},
        "status": whole.get("status") or {},
    }


_ALL: Final = MappingProxyType[str, str]({})
_NETWORKING: Final = "/apis/networking.k8s.io/v1"

INGRESSES: Final = Kind(_NETWORKING, "ingresses", _ingress, _ALL, "Ingress")
INGRESS_CLASSES: Final = Kind(_NETWORKING, "ingressclasses", _ingress_class, _ALL)
SERVICES: Final = Kind("/api/v1", "services", _service, _ALL, "Service")
SLICES: Final = Kind("/apis/discovery.k8s.io/v1", "endpointslices", _slice, _ALL)
SECRETS: Final = Kind(
    "/api/v1",
    "secrets",
    _secret,
    {"fieldSelector": "type!=helm.sh/release.v1,type!=kubernetes.io/service-account-token"},
)


def _gateway_kind(name: str, plural: str, *versions: str, domain: str = "k8s.io") -> Kind:
    group, *older = (f"/apis/gateway.networking.{domain}/{each}" for each in versions)
    return Kind(group, plural, _gateway_object, _ALL, name, tuple(older), is_optional=True)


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
NAMESPACES: Final = Kind("/api/v1", "namespaces", _namespace, _ALL, "Namespace", is_optional=True)
CA_CONFIG_MAPS: Final = Kind(
    "/api/v1", "configmaps", _ca_config_map, _ALL, "ConfigMap", is_optional=True
)


def gateway_scopes(namespaces: Sequence[str]) -> list[tuple[Kind, str]]:
    """Return the collections that the Gateway API needs; no `namespaces` means all."""
    kinds = (GATEWAYS, HTTP_ROUTES, GRPC_ROUTES, REFERENCE_GRANTS, CA_CONFIG_MAPS)
    policies = (BACKEND_TLS_POLICIES, BACKEND_TRAFFIC_POLICIES)
    within = [(kind, namespace) for namespace in namespaces or [""] for kind in (*kinds, *policies)]
    return [(GATEWAY_CLASSES, ""), (NAMESPACES, ""), *within]


GATEWAY_KINDS: Final[Mapping[str, Kind]] = MappingProxyType(
    {kind.name: kind for kind, _ in gateway_scopes(())}
)


@cache
def config_map_named(name: str) -> Kind:
    """Return a `Kind` that selects ConfigMaps by name, so the RBAC role need not allow others."""
    return Kind("/api/v1", "configmaps", _config_map, {"fieldSelector": f"metadata.name={name}"})
