"""The status of each kind of object, and how it is merged with the one that the object has.

Several controllers may write to one status. The entries and conditions of the others stay where
they are, and a condition keeps its timestamp until it changes between true and false.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway import persistence, rules
from meshlb.kubernetes.gateway.objects import (
    GROUP,
    Fault,
    Gateway,
    GatewayListener,
    PolicyFindings,
    RouteFindings,
)
from meshlb.kubernetes.kinds import Name
from meshlb.records import dataclass

ENTRIES_MAX: Final = {"parents": 32, "ancestors": 16, "addresses": 16}
"""The longest lists that the API accepts in a status; further entries are left out."""

MESSAGE_CHARACTERS_MAX: Final = 2_000
"""Where the message of a condition is cut; it may quote an object, and each parent repeats it."""

FEATURES: Final = (
    *("Gateway", "HTTPRoute", "GRPCRoute", "ReferenceGrant"),
    *("GatewayPort8080", "HTTPRouteParentRefPort", "HTTPRouteDestinationPortMatching"),
    *("HTTPRouteBackendProtocolH2C", "HTTPRouteBackendProtocolWebSocket"),
    *("BackendTLSPolicy", "BackendTLSPolicySANValidation"),
    *rules.FEATURES,
    *persistence.FEATURES,
)

_BAD_IF_TRUE: Final = ("Conflicted", "PartiallyInvalid", "OverlappingTLSConfig")
_OWN_TYPES: Final = ("Accepted", "Programmed", "ResolvedRefs", *_BAD_IF_TRUE)


def of_class(fault: Fault | None) -> Object:
    """Return the status of one of the controller's GatewayClasses."""
    features = [{"name": each} for each in sorted(set(FEATURES))]
    return {"conditions": [_condition("Accepted", fault)], "supportedFeatures": features}


def of_gateway(name: Name, gateway: Gateway, attached: Mapping[tuple[Name, str], int]) -> Object:
    """Return the status of a Gateway."""
    refused = gateway.faults.get("Accepted")
    idle = gateway.faults.get("Programmed")
    accepted = _condition("Accepted", refused)
    invalid = [each.name for each in gateway.listeners if "Accepted" in each.faults]
    if invalid and not refused:
        fault = Fault("ListenersNotValid", f"see the status of the listeners {', '.join(invalid)}")
        accepted = _condition("Accepted", fault)
        accepted["status"] = str(len(invalid) < len(gateway.listeners))
    programmed = _condition("Programmed", idle)
    return {
        "conditions": [accepted, programmed],
        "addresses": [
            {"type": "IPAddress" if as_ip(each) else "Hostname", "value": each}
            for each in gateway.addresses[: ENTRIES_MAX["addresses"]]
        ],
        "listeners": [
            _of_listener(each, attached.get((name, each.name), 0)) for each in gateway.listeners
        ],
    }


def _of_listener(listener: GatewayListener, attached: int) -> Object:
    faults = {"Accepted": None, "Programmed": None, "ResolvedRefs": None, **listener.faults}
    return {
        "name": listener.name,
        "supportedKinds": [{"group": GROUP, "kind": each} for each in listener.kinds],
        "attachedRoutes": attached,
        "conditions": [_condition(*each) for each in faults.items()],
    }


def of_route(route: RouteFindings) -> Object:
    """Return the controller's part of the status of a route."""
    parents = []
    for each in route.parents:
        conditions = [
            _condition("Accepted", each.refused, "; ".join(route.notes)),
            _condition("ResolvedRefs", route.unresolved),
        ]
        if route.partly_invalid and not each.refused:
            conditions.append(_condition("PartiallyInvalid", route.partly_invalid))
        parents.append({"parentRef": _reference(each.reference), "conditions": conditions})
    return {"parents": parents}


def of_policy(by_gateway: Mapping[Name, PolicyFindings]) -> Object:
    """Return the controller's part of the status of a policy that these Gateways use."""
    return {
        "ancestors": [
            {
                "ancestorRef": _reference(gateway._asdict()),
                "conditions": [
                    _condition("Accepted", by_gateway[gateway].refused),
                    _condition("ResolvedRefs", by_gateway[gateway].unresolved),
                ],
            }
            for gateway in sorted(by_gateway)
        ]
    }


def _reference(given: Object) -> Object:
    return {"group": GROUP, "kind": "Gateway", **given}


def _condition(subject: str, fault: Fault | None, note: str = "") -> dict[str, str]:
    reason, message = fault or (subject, note)
    return {
        "type": subject,
        "status": str((fault is not None) == (subject in _BAD_IF_TRUE)),
        "reason": reason,
        "message": message[:MESSAGE_CHARACTERS_MAX],
    }


@dataclass(frozen=True, slots=True)
class StatusMerge:
    """Merges the status that a controller wants into that of one object, at the time `now`."""

    controller: str
    manifest: Object
    now: str

    def changes(self, wanted: Object) -> Object:
        """Return the fields of the status that have to be replaced; each is a list."""
        changed = {}
        for key, own in wanted.items():
            old = self.manifest["status"].get(key) or []
            new = own
            if key == "conditions":
                new = self._conditions(old, own)
            elif key == "listeners":
                by_name = {each.get("name"): each for each in old}
                new = [self._entry(by_name.get(each["name"], {}), each) for each in own]
            elif key in ("parents", "ancestors"):
                new = self._shared(old, own, f"{key[:-1]}Ref")[: ENTRIES_MAX[key]]
            if new != old:
                changed[key] = new
        return changed

    def _shared(self, old: Iterable[Object], wanted: Iterable[Object], key: str) -> list[Object]:
        """Replace our entries in a list that controllers share; the field `key` identifies each."""

        def identity(entry: Object) -> str:
            return repr(sorted(entry.get(key, {}).items()))

        own = {identity(each): {**each, "controllerName": self.controller} for each in wanted}
        merged = []
        for each in old:
            if each.get("controllerName") != self.controller:
                merged.append(each)
            elif (new := own.pop(identity(each), None)) is not None:
                merged.append(self._entry(each, new))
        return [*merged, *(self._entry({}, each) for each in own.values())]

    def _entry(self, old: Object, wanted: Object) -> Object:
        conditions = self._conditions(old.get("conditions") or (), wanted["conditions"])
        return {**wanted, "conditions": conditions}

    def _conditions(self, old: Iterable[Object], wanted: Iterable[Object]) -> list[Object]:
        stamp = {"observedGeneration": self.manifest["generation"], "lastTransitionTime": self.now}
        own = {each["type"]: {**each, **stamp} for each in wanted}
        merged = list[Object]()
        for each in old:
            if (new := own.pop(each.get("type"), None)) is not None:
                if new["status"] == each.get("status"):
                    new["lastTransitionTime"] = each.get("lastTransitionTime", self.now)
                merged.append(new)
            elif each.get("type") not in _OWN_TYPES:
                merged.append(each)
        return [*merged, *own.values()]
