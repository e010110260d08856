"""The input and result types of the Gateway API's translation.

A `manifest` is a Kubernetes object, trimmed to the fields that meshlb reads, such as `uid`,
`created`, `generation`, `annotations` and the complete `spec`. The classes whose names end in
`Findings` hold the outcome of a translation, from which the objects' status is written.
"""

from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config.schema import PoolSettings
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.objects import Options
from meshlb.model import PoolName
from meshlb.records import dataclass

GROUP: Final = "gateway.networking.k8s.io"
ROUTE_KINDS: Final = ("HTTPRoute", "GRPCRoute")


class ObjectId(NamedTuple):
    """The kind and name of an object, such as `HTTPRoute shop/cart`."""

    kind: str
    name: Name

    def __str__(self) -> str:
        return f"{self.kind} {self.name if self.name.namespace else self.name.name}"


class Fault(NamedTuple):
    """The reason why a condition in an object's status is not met.

    `reason` is a code for programs, such as `RefNotPermitted`, and `message` is for the user.
    """

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Lookup:
    """Looks up objects for one translation, and records them as its dependencies.

    The translation is repeated when one of these objects changes or appears.

    Attributes:
        objects: all objects, keyed by (kind, namespace) and then by name. A policy is also listed
            with `NAMESPACE/SERVICE` in place of the namespace, so that a change to it affects only
            the routes to its Services.
        dependencies: the ids that have been looked up, whether or not the objects exist. An empty
            name stands for all objects of a kind in a namespace.
        node_namespace: the namespace in which meshlb's nodes run; empty if it is not known.
    """

    objects: Mapping[tuple[str, str], Mapping[str, Object]]
    dependencies: set[ObjectId] = field(default_factory=set)
    node_namespace: str = ""

    def get(self, kind: str, name: Name) -> Object | None:
        """Return an object, or None if it does not exist."""
        self.dependencies.add(ObjectId(kind, name))
        return self.objects.get((kind, name.namespace), {}).get(name.name)

    def all(self, kind: str, namespace: str) -> Mapping[str, Object]:
        """Return the objects of a kind in a namespace, by their names."""
        self.dependencies.add(ObjectId(kind, Name(namespace, "")))
        return self.objects.get((kind, namespace), {})

    def permits_reference(self, source: ObjectId, target: ObjectId) -> bool:
        """Return whether `source` may refer to `target`: a Service, a Secret or a ConfigMap.

        A reference into another namespace needs a ReferenceGrant there, with `source` among its
        `from` entries and `target` among its `to` entries.
        """
        if source.name.namespace == target.name.namespace:
            return True

        grant_source = GROUP, source.kind, source.name.namespace
        return any(
            any(
                (entry.get("group"), entry.get("kind"), entry.get("namespace")) == grant_source
                for entry in grant["spec"].get("from") or ()
            )
            and any(
                # "" is the core API group. An entry without a name covers all objects of its kind.
                (entry.get("group") or "", entry.get("kind")) == ("", target.kind)
                and entry.get("name") in (None, target.name.name)
                for entry in grant["spec"].get("to") or ()
            )
            for grant in self.all("ReferenceGrant", target.name.namespace).values()
        )


@dataclass(frozen=True, slots=True)
class GatewayListener:
    """An entry in the `listeners` of a Gateway.

    Attributes:
        port: the port to which clients connect.
        hostname: its `hostname`, spelt as in the Gateway; empty for any host.
        scope: the name of the set of hosts that are served at its port, `NAMESPACE_GATEWAY_PORT`.
            It is "" if the Gateway stands for the listeners in the node's configuration file.
            None means that the listener serves nothing, although routes still attach to it.
        route_kinds: the kinds of routes that it accepts.
        allowed_namespaces: its `allowedRoutes.namespaces`.
        certificates: maps each certificate file to the name of the Secret that it was made from.
        faults: the status conditions that are not met, keyed by type, such as `ResolvedRefs`.
    """

    name: str
    port: int
    has_tls: bool = False
    hostname: str = ""
    scope: str | None = None
    route_kinds: tuple[str, ...] = ROUTE_KINDS
    allowed_namespaces: Object = field(default_factory=dict)
    certificates: Mapping[Path, Name] = field(default_factory=dict)
    faults: Mapping[str, Fault] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Gateway:
    """A Gateway whose GatewayClass belongs to this controller.

    Attributes:
        manifest: the version of the object that was read.
        faults: the status conditions that are not met, keyed by type, such as `Programmed`.
        addresses: the IP addresses or host names at which clients reach it.
        target_ports: maps each port that the Gateway's own Service needs to the port on meshlb's
            nodes that it forwards to, such as `{443: 20001}`. A value is None until the Service has
            one.
    """

    manifest: Object
    listeners: tuple[GatewayListener, ...] = ()
    faults: Mapping[str, Fault] = field(default_factory=dict)
    addresses: tuple[str, ...] = ()
    target_ports: Mapping[int, int | None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PolicyFindings:
    """The outcome of translating a policy for a Service that a route uses.

    Attributes:
        refusal: why its condition `Accepted` is false; None if it is true.
        reference_fault: why its condition `ResolvedRefs` is false; None if it is true.
        ca_file: the file with its CA certificates, which has to stay while the policy is in use.
    """

    id: ObjectId
    manifest: Object
    refusal: Fault | None = None
    reference_fault: Fault | None = None
    ca_file: Path | None = None


@dataclass(frozen=True, slots=True)
class RuleBackends:
    """The translation of a rule's `backendRefs`: where the rule sends its requests.

    Attributes:
        target: the route option that says where requests go: `pool`, `split` or `refuse`.
        pools: the settings of all pools that `target` names.
        reference_fault: the fault of the first invalid reference, if there is one.
        refusal: why the rule cannot be served, in which case it answers 500; None if it can.
        notes: warnings for the route's status.
        policies: the outcome for each policy that is attached to one of the rule's Services.
        headers: the header edits for each of `pools`.
    """

    target: Options
    pools: Mapping[PoolName, PoolSettings] = field(default_factory=dict)
    reference_fault: Fault | None = None
    refusal: Fault | None = None
    notes: tuple[str, ...] = ()
    policies: tuple[PolicyFindings, ...] = ()
    headers: Mapping[PoolName, Options] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RouteParent:
    """An entry in a route's `parentRefs` that names one of this controller's Gateways.

    Attributes:
        reference: the entry itself.
        listeners: the names of the Gateway's listeners to which the route is attached.
        refusal: why the route is not `Accepted` by this parent; None if it is.
    """

    reference: Object
    gateway: Name
    listeners: tuple[str, ...] = ()
    refusal: Fault | None = None


@dataclass(frozen=True, slots=True)
class RouteFindings:
    """The outcome of translating an HTTPRoute or a GRPCRoute.

    Attributes:
        manifest: the version of the object that was translated.
        parents: its parents among our Gateways; empty if it is only for other controllers.
        reference_fault: why its condition `ResolvedRefs` is false; None if it is true.
        rules_fault: why some of its rules answer 500, for the condition `PartiallyInvalid`.
        notes: further warnings, such as about parts of the route that have no effect.
        policies: the outcome for each policy that is attached to one of its Services.
    """

    manifest: Object
    parents: tuple[RouteParent, ...] = ()
    reference_fault: Fault | None = None
    rules_fault: Fault | None = None
    notes: tuple[str, ...] = ()
    policies: tuple[PolicyFindings, ...] = ()


@dataclass(frozen=True, slots=True)
class GatewayFindings:
    """The outcome of translating all objects of the Gateway API.

    A value that has not changed since the previous findings is the very same Python object, so that
    callers can find changes by identity.

    Attributes:
        routes: all routes that have been translated, including those of other controllers.
        attached_counts: the number of accepted routes, keyed by (Gateway, name of its listener).
    """

    gateways: Mapping[Name, Gateway] = field(default_factory=dict)
    routes: Mapping[ObjectId, RouteFindings] = field(default_factory=dict)
    attached_counts: Mapping[tuple[Name, str], int] = field(default_factory=dict)
