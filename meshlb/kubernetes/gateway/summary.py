"""Summarises the translation of Gateway API objects for `meshlb status`, Events and the log.

An object with faults is reported as partly applied if some of it is still served, and otherwise as
rejected.
"""

from collections.abc import Iterable, Mapping
from dataclasses import field

import structlog

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import (
    Fault,
    Gateway,
    GatewayFindings,
    ObjectId,
    PolicyFindings,
    RouteFindings,
)
from meshlb.kubernetes.kinds import Name
from meshlb.records import dataclass

PolicyUses = Mapping[ObjectId, Mapping[Name, PolicyFindings]]
"""The findings for each policy, at each Gateway whose routes lead to one of its Services."""

log = structlog.get_logger()


def policies_in_use(findings: GatewayFindings) -> PolicyUses:
    """Return the policies in use. One that is refused at any of its Services counts as refused."""
    uses: dict[ObjectId, dict[Name, PolicyFindings]] = {}
    for route in findings.routes.values():
        for policy in route.policies:
            for gateway in (parent.gateway for parent in route.parents if not parent.refusal):
                by_gateway = uses.setdefault(policy.id, {})
                # Any fault sorts after `()`, so a refusal is kept in preference to a success.
                by_gateway[gateway] = max(
                    by_gateway.get(gateway, policy), policy, key=lambda use: use.refusal or ()
                )
    return uses


@dataclass(slots=True)
class GatewaySummary:
    """The counts and faults of the Gateway API objects that belong to this controller.

    Attributes:
        gateways, routes: how many Gateways and routes are served.
        rejected: the objects that are not served at all, each with the reason.
        notes: the objects that are served in part, each with its warnings.
        uids: the Kubernetes UIDs of the objects in `rejected` and `notes`.
    """

    gateways: int = 0
    routes: int = 0
    rejected: dict[ObjectId, str] = field(default_factory=dict)
    notes: dict[ObjectId, list[str]] = field(default_factory=dict)
    uids: dict[ObjectId, str] = field(default_factory=dict)

    @classmethod
    def of(cls, findings: GatewayFindings) -> GatewaySummary:
        """Return the summary of a translation."""
        summary = cls()
        for name, gateway in findings.gateways.items():
            summary._add_gateway(ObjectId("Gateway", name), gateway)
        for object_id, route in findings.routes.items():
            if route.parents:  # Otherwise the route is only for other controllers.
                summary._add_route(object_id, route)
        for object_id, uses in policies_in_use(findings).items():
            worst = max(uses.values(), key=lambda use: use.refusal or ())
            messages = _persistent_messages([worst.refusal, worst.reference_fault])
            summary._add_messages(object_id, worst.manifest, messages, is_served=not worst.refusal)
        return summary

    def log_changes(self, old: GatewaySummary) -> None:
        """Log the faults that are new since the summary `old`, and any change in the counts."""
        for object_id, reason in self.rejected.items():
            if old.rejected.get(object_id) != reason:
                log.warning("Gateway API object rejected", object=str(object_id), reason=reason)
        for object_id, notes in self.notes.items():
            if old.notes.get(object_id) != notes:
                log.warning(
                    "Gateway API object only partly applied", object=str(object_id), notes=notes
                )
        if (old.gateways, old.routes) != (self.gateways, self.routes):
            log.info("serving Gateway API objects", gateways=self.gateways, routes=self.routes)

    def _add_gateway(self, object_id: ObjectId, gateway: Gateway) -> None:
        messages = _persistent_messages(gateway.faults.values())
        for listener in gateway.listeners:
            listener_messages = _persistent_messages(listener.faults.values())
            # Leave out the messages that only repeat a fault of the Gateway itself.
            messages += [
                f"listener {listener.name}: {message}"
                for message in listener_messages
                if message not in messages
            ]
        is_served = any(listener.scope is not None for listener in gateway.listeners)
        if is_served:
            self.gateways += 1
        self._add_messages(object_id, gateway.manifest, messages, is_served=is_served)

    def _add_route(self, object_id: ObjectId, route: RouteFindings) -> None:
        messages = [
            f"Gateway {parent.gateway}: {parent.refusal.message}"
            for parent in route.parents
            if parent.refusal
        ]
        is_served = len(messages) < len(route.parents)  # At least one parent accepts the route.
        if is_served:
            self.routes += 1
        if messages or route.reference_fault or route.rules_fault or route.notes:
            if is_served:
                messages += [
                    *_persistent_messages([route.reference_fault, route.rules_fault]),
                    *route.notes,
                ]
            self._add_messages(object_id, route.manifest, messages, is_served=is_served)

    def _add_messages(
        self, object_id: ObjectId, manifest: Object, messages: list[str], *, is_served: bool
    ) -> None:
        """Record an object's messages, if any: as notes if it is served, or else as a rejection."""
        if unique_messages := list(dict.fromkeys(messages)):
            self.uids[object_id] = manifest["uid"]
            if is_served:
                self.notes[object_id] = unique_messages
            else:
                self.rejected[object_id] = "; ".join(unique_messages)


def _persistent_messages(faults: Iterable[Fault | None]) -> list[str]:
    """Return the messages of `faults`, except those that every new Gateway has for a moment."""
    transient_reasons = ("Pending", "AddressNotAssigned")
    return [fault.message for fault in faults if fault and fault.reason not in transient_reasons]
