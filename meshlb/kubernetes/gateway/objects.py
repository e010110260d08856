"""The input and result types of the Gateway API's translation.

`manifest` is a trimmed object: `uid`, `created`, `generation`, `annotations` and whole `spec`.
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
    """Why a condition in an object's status is not met; `reason` is a code of the API."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Lookup:
    """Reads objects for one translation, which is repeated when one of them changes or appears.

    Attributes:
        objects: by their kind and namespace, and then by their name. A policy is also listed
            under `NAMESPACE/SERVICE`, so that it affects only the routes of its Services.
        asked: what has been read; an empty name stands for all of a kind in a namespace.
        home: the namespace of the nodes; empty if it is not known.
    """

    objects: Mapping[tuple[str, str], Mapping[str, Object]]
    asked: set[ObjectId] = field(default_factory=set)
    home: str = ""

    def get(self, kind: str, name: Name) -> Object | None:
        """Return an object, or None."""
        self.asked.add(ObjectId(kind, name))
        return self.objects.get((kind, name.namespace), {}).get(name.name)

    def all(self, kind: str, namespace: str) -> Mapping[str, Object]:
        """Return the objects of a kind in a namespace, by their names."""
        self.asked.add(ObjectId(kind, Name(namespace, "")))
        return self.objects.get((kind, namespace), {})

    def permits(self, source: ObjectId, target: ObjectId) -> bool:
        """Return whether `source` may name a Service, a Secret or a ConfigMap."""
        if source.name.namespace == target.name.namespace:
            return True
        origin = GROUP, source.kind, source.name.namespace
        return any(
            any(
                (each.get("group"), each.get("kind"), each.get("namespace")) == origin
                for each in grant["spec"].get("from") or ()
            )
            and any(
                (each.get("group") or "", each.get("kind")) == ("", target.kind)
                and each.get("name") in (None, target.name.name)
                for each in grant["spec"].get("to") or ()
            )
            for grant in self.all("ReferenceGrant", target.name.namespace).values()
        )


@dataclass(frozen=True, slots=True)
class GatewayListener:
    """An entry in the `listeners` of a Gateway.

    Attributes:
        port: the port to which clients connect.
        hostname: as the object has it; empty for any host.
        scope: its set of sites, `NAMESPACE_GATEWAY_PORT`; "" for the file's listeners. None: it
            serves nothing, but routes still attach to it.
        kinds: the kinds of routes that it accepts.
        namespaces: its `allowedRoutes.namespaces`.
        certificates: the files of its Secrets, with their names.
        faults: by the type of the condition, such as `ResolvedRefs`.
    """

    name: str
    port: int
    has_tls: bool = False
    hostname: str = ""
    scope: str | None = None
    kinds: tuple[str, ...] = ROUTE_KINDS
    namespaces: Object = field(default_factory=dict)
    certificates: Mapping[Path, Name] = field(default_factory=dict)
    faults: Mapping[str, Fault] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Gateway:
    """A Gateway of one of the controller's classes.

    Attributes:
        manifest: the version of the object that was read.
        faults: by the type of the condition.
        addresses: where clients reach it.
        ports: for each port that its own Service needs, the port of the nodes; None until the
            Service has one.
    """

    manifest: Object
    listeners: tuple[GatewayListener, ...] = ()
    faults: Mapping[str, Fault] = field(default_factory=dict)
    addresses: tuple[str, ...] = ()
    ports: Mapping[int, int | None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PolicyFindings:
    """What became of a policy for a Service that a route uses.

    Attributes:
        refused, unresolved: why `Accepted` and `ResolvedRefs` are false.
        file: the file with its CAs, which has to stay while the policy is in use.
    """

    id: ObjectId
    manifest: Object
    refused: Fault | None = None
    unresolved: Fault | None = None
    file: Path | None = None


@dataclass(frozen=True, slots=True)
class RuleBackends:
    """Where a rule sends its requests.

    Attributes:
        target: the options of a route, such as `pool`, `split` or `refuse`.
        pools: all that `target` names.
        unresolved: the first reference that is invalid.
        refused: why the rule cannot be served; it then answers 500.
        headers: the changes to header fields for each of `pools`.
    """

    target: Options
    pools: Mapping[PoolName, PoolSettings] = field(default_factory=dict)
    unresolved: Fault | None = None
    refused: Fault | None = None
    notes: tuple[str, ...] = ()
    policies: tuple[PolicyFindings, ...] = ()
    headers: Mapping[PoolName, Options] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RouteParent:
    """An entry in `parentRefs` that names one of the controller's Gateways.

    Attributes:
        listeners: the names of those to which the route is attached.
        refused: why it is not `Accepted`.
    """

    reference: Object
    gateway: Name
    listeners: tuple[str, ...] = ()
    refused: Fault | None = None


@dataclass(frozen=True, slots=True)
class RouteFindings:
    """What became of an HTTPRoute or a GRPCRoute.

    Attributes:
        manifest: the version of the object that was translated.
        parents: none if the route is only for other controllers.
        unresolved: why `ResolvedRefs` is false.
        partly_invalid: why some of its rules answer 500, for `PartiallyInvalid`.
        notes: what else has no effect.
    """

    manifest: Object
    parents: tuple[RouteParent, ...] = ()
    unresolved: Fault | None = None
    partly_invalid: Fault | None = None
    notes: tuple[str, ...] = ()
    policies: tuple[PolicyFindings, ...] = ()


@dataclass(frozen=True, slots=True)
class GatewayFindings:
    """What became of all objects; a value that has not changed stays the very same object.

    Attributes:
        routes: all that have been translated, including those of other controllers.
        attached: the number of accepted routes, by Gateway and the name of its listener.
    """

    gateways: Mapping[Name, Gateway] = field(default_factory=dict)
    routes: Mapping[ObjectId, RouteFindings] = field(default_factory=dict)
    attached: Mapping[tuple[Name, str], int] = field(default_factory=dict)
