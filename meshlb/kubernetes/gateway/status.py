"""Builds the `status` of each kind of Gateway API object, and merges it into the existing one.

Several controllers may write to one status. The entries and conditions of the other controllers
stay where they are, and a condition keeps its timestamp until it changes between true and false.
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
"""The length at which the message of a condition is cut.

A message may quote an object, and is repeated for each parent of a route.
"""

FEATURES: Final = (
    *("Gateway", "HTTPRoute", "GRPCRoute", "ReferenceGrant"),
    *("GatewayPort8080", "HTTPRouteParentRefPort", "HTTPRouteDestinationPortMatching"),
    *("HTTPRouteBackendProtocolH2C", "HTTPRouteBackendProtocolWebSocket"),
    *("BackendTLSPolicy", "BackendTLSPolicySANValidation"),
    *rules.FEATURES,
    *persistence.FEATURES,
)
"""The supported features, which the status of a GatewayClass lists."""

_BAD_IF_TRUE: Final = ("Conflicted", "PartiallyInvalid", "OverlappingTLSConfig")
"""The types of conditions for which "True" reports a fault."""
_OWN_TYPES: Final = ("Accepted", "Programmed", "ResolvedRefs", *_BAD_IF_TRUE)
"""The types of conditions that this controller manages; it leaves all others alone."""


def class_status(fault: Fault | None) -> Object:
    """Return the status of one of the controller's GatewayClasses."""
    features = [{"name": feature} for feature in sorted(set(FEATURES))]
    return {"conditions": [_condition("Accepted", fault)], "supportedFeatures": features}


def gateway_status(
    name: Name, gateway: Gateway, attached_counts: Mapping[tuple[Name, str], int]
) -> Object:
    """Return the status of a Gateway.

    `attached_counts` has the number of accepted routes, keyed by (Gateway, name of its listener).
    """
    refusal = gateway.faults.get("Accepted")
    programmed_fault = gateway.faults.get("Programmed")
    accepted = _condition("Accepted", refusal)
    invalid = [listener.name for listener in gateway.listeners if "Accepted" in listener.faults]
    if invalid and not refusal:
        fault = Fault("ListenersNotValid", f"see the status of the listeners {', '.join(invalid)}")
        accepted = _condition("Accepted", fault)
        # Despite that reason, the Gateway is accepted as long as one of its listeners is valid.
        accepted["status"] = str(len(invalid) < len(gateway.listeners))
    programmed = _condition("Programmed", programmed_fault)

    return {
        "conditions": [accepted, programmed],
        "addresses": [
            {"type": "IPAddress" if as_ip(address) else "Hostname", "value": address}
            for address in gateway.addresses[: ENTRIES_MAX["addresses"]]
        ],
        "listeners": [
            _listener_status(listener, attached_counts.get((name, listener.name), 0))
            for listener in gateway.listeners
        ],
    }


def _listener_status(listener: GatewayListener, attached_count: int) -> Object:
    # These three conditions are reported even if they have no fault.
    faults = {"Accepted": None, "Programmed": None, "ResolvedRefs": None, **listener.faults}
    return {
        "name": listener.name,
        "supportedKinds": [{"group": GROUP, "kind": kind} for kind in listener.route_kinds],
        "attachedRoutes": attached_count,
        "conditions": [_condition(*type_and_fault) for type_and_fault in faults.items()],
    }


def route_status(route: RouteFindings) -> Object:
    """Return the controller's part of the status of a route."""
    parents = []
    for parent in route.parents:
        conditions = [
            _condition("Accepted", parent.refusal, "; ".join(route.notes)),
            _condition("ResolvedRefs", route.reference_fault),
        ]
        if route.rules_fault and not parent.refusal:
            conditions.append(_condition("PartiallyInvalid", route.rules_fault))
        parents.append(
            {"parentRef": _gateway_reference(parent.reference), "conditions": conditions}
        )
    return {"parents": parents}


def policy_status(by_gateway: Mapping[Name, PolicyFindings]) -> Object:
    """Return the controller's part of a policy's status: one entry per Gateway using it."""
    return {
        "ancestors": [
            {
                "ancestorRef": _gateway_reference(gateway._asdict()),
                "conditions": [
                    _condition("Accepted", by_gateway[gateway].refusal),
                    _condition("ResolvedRefs", by_gateway[gateway].reference_fault),
                ],
            }
            for gateway in sorted(by_gateway)
        ]
    }


def _gateway_reference(reference: Object) -> Object:
    """Return a reference to a Gateway, with the defaults for `group` and `kind` filled in."""
    return {"group": GROUP, "kind": "Gateway", **reference}


def _condition(condition_type: str, fault: Fault | None, note: str = "") -> dict[str, str]:
    """Return a status condition that reports `fault`, or else success with the message `note`."""
    reason, message = fault or (condition_type, note)
    has_fault = fault is not None
    is_true = has_fault if condition_type in _BAD_IF_TRUE else not has_fault
    return {
        "type": condition_type,
        "status": str(is_true),
        "reason": reason,
        "message": message[:MESSAGE_CHARACTERS_MAX],
    }


@dataclass(frozen=True, slots=True)
class StatusMerge:
    """Merges the status that this controller wants into the current status of one object.

    Attributes:
        controller: our `controllerName`, which marks our entries in lists that controllers share.
        manifest: the object, with its current status.
        now: the `lastTransitionTime` for conditions that change.
    """

    controller: str
    manifest: Object
    now: str

    def changed_fields(self, wanted: Object) -> Object:
        """Return the fields of the status that have to be replaced; each is a list."""
        changed = {}
        for key, wanted_entries in wanted.items():
            old = self.manifest["status"].get(key) or []
            new = wanted_entries
            if key == "conditions":
                new = self._merge_conditions(old, wanted_entries)
            elif key == "listeners":
                by_name = {listener.get("name"): listener for listener in old}
                new = [
                    self._merge_entry(by_name.get(listener["name"], {}), listener)
                    for listener in wanted_entries
                ]
            elif key in ("parents", "ancestors"):
                reference_key = f"{key[:-1]}Ref"  # `parentRef` or `ancestorRef`
                merged = self._merge_shared_list(old, wanted_entries, reference_key)
                new = merged[: ENTRIES_MAX[key]]
            if new != old:
                changed[key] = new
        return changed

    def _merge_shared_list(
        self, old: Iterable[Object], wanted: Iterable[Object], key: str
    ) -> list[Object]:
        """Replace our entries in a list that controllers share, and keep those of the others.

        The field `key` identifies an entry. Our entries that are not in `wanted` are removed.
        """

        def identity(entry: Object) -> str:
            return repr(sorted(entry.get(key, {}).items()))

        # Each entry is popped when it replaces an old one. Those that remain are appended.
        ours = {identity(entry): {**entry, "controllerName": self.controller} for entry in wanted}
        merged = []
        for old_entry in old:
            if old_entry.get("controllerName") != self.controller:
                merged.append(old_entry)
            elif (new_entry := ours.pop(identity(old_entry), None)) is not None:
                merged.append(self._merge_entry(old_entry, new_entry))
        return [*merged, *(self._merge_entry({}, entry) for entry in ours.values())]

    def _merge_entry(self, old: Object, wanted: Object) -> Object:
        conditions = self._merge_conditions(old.get("conditions") or (), wanted["conditions"])
        return {**wanted, "conditions": conditions}

    def _merge_conditions(self, old: Iterable[Object], wanted: Iterable[Object]) -> list[Object]:
        """Replace our conditions in `old` with those in `wanted`, and keep those of other types."""
        common_fields = {
            "observedGeneration": self.manifest["generation"],
            "lastTransitionTime": self.now,
        }
        ours = {condition["type"]: {**condition, **common_fields} for condition in wanted}
        merged = list[Object]()
        for condition in old:
            if (new := ours.pop(condition.get("type"), None)) is not None:
                if new["status"] == condition.get("status"):
                    new["lastTransitionTime"] = condition.get("lastTransitionTime", self.now)
                merged.append(new)
            elif condition.get("type") not in _OWN_TYPES:
                merged.append(condition)
        return [*merged, *ours.values()]
