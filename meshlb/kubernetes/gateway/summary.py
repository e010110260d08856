"""Sums up what became of the objects of the Gateway API, for `meshlb status`, Events and the log.

An object with faults is *partly applied* if some of it is still served, and otherwise *rejected*.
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
"""What became of each policy at each Gateway whose routes lead to one of its Services."""

log = structlog.get_logger()


def policies_in(findings: GatewayFindings) -> PolicyUses:
    """Return the policies in use. If one has a fault at any of its Services, that is reported."""
    uses: dict[ObjectId, dict[Name, PolicyFindings]] = {}
    for route in findings.routes.values():
        for policy in route.policies:
            for gateway in (each.gateway for each in route.parents if not each.refused):
                known = uses.setdefault(policy.id, {})
                known[gateway] = max(
                    known.get(gateway, policy), policy, key=lambda each: each.refused or ()
                )
    return uses


@dataclass(slots=True)
class GatewaySummary:
    """The controller's objects.

    Attributes:
        gateways, routes: how many are served.
        rejected: why objects are not served.
        notes: the parts of objects that have no effect.
        uids: those of the objects in `rejected` and `notes`.
    """

    gateways: int = 0
    routes: int = 0
    rejected: dict[ObjectId, str] = field(default_factory=dict)
    notes: dict[ObjectId, list[str]] = field(default_factory=dict)
    uids: dict[ObjectId, str] = field(default_factory=dict)

    @classmethod
    def of(cls, findings: GatewayFindings) -> "GatewaySummary":
        """Return the summary of a translation."""
        summary = cls()
        for name, gateway in findings.gateways.items():
            summary._add_gateway(ObjectId("Gateway", name), gateway)
        for about, route in findings.routes.items():
            if route.parents:
                summary._add_route(about, route)
        for about, uses in policies_in(findings).items():
            worst = max(uses.values(), key=lambda each: each.refused or ())
            texts = _messages([worst.refused, worst.unresolved])
            summary._add(about, worst.manifest, texts, is_served=not worst.refused)
        return summary

    def log_changes(self, old: "GatewaySummary") -> None:
        """Log the faults that are new."""
        for about, reason in self.rejected.items():
            if old.rejected.get(about) != reason:
                log.warning("Gateway API object rejected", object=str(about), reason=reason)
        for about, notes in self.notes.items():
            if old.notes.get(about) != notes:
                log.warning(
                    "Gateway API object only partly applied", object=str(about), notes=notes
                )
        if (old.gateways, old.routes) != (self.gateways, self.routes):
            log.info("serving Gateway API objects", gateways=self.gateways, routes=self.routes)

    def _add_gateway(self, about: ObjectId, gateway: Gateway) -> None:
        texts = _messages(gateway.faults.values())
        for listener in gateway.listeners:
            own = _messages(listener.faults.values())
            texts += [f"listener {listener.name}: {each}" for each in own if each not in texts]
        is_served = any(each.scope is not None for each in gateway.listeners)
        self.gateways += is_served
        self._add(about, gateway.manifest, texts, is_served=is_served)

    def _add_route(self, about: ObjectId, route: RouteFindings) -> None:
        texts = [f"Gateway {p.gateway}: {p.refused.message}" for p in route.parents if p.refused]
        is_served = len(texts) < len(route.parents)
        self.routes += is_served
        if texts or route.unresolved or route.partly_invalid or route.notes:
            if is_served:
                texts += [*_messages([route.unresolved, route.partly_invalid]), *route.notes]
            self._add(about, route.manifest, texts, is_served=is_served)

    def _add(self, about: ObjectId, manifest: Object, texts: list[str], *, is_served: bool) -> None:
        if different := list(dict.fromkeys(texts)):
            self.uids[about] = manifest["uid"]
            if is_served:
                self.notes[about] = different
            else:
                self.rejected[about] = "; ".join(different)


def _messages(faults: Iterable[Fault | None]) -> list[str]:
    """Return the messages, except those that every new Gateway has for a moment."""
    passing = ("Pending", "AddressNotAssigned")
    return [each.message for each in faults if each and each.reason not in passing]
