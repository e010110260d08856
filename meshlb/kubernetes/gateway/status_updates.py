"""Finds the objects of the Gateway API whose status is outdated, and updates one when asked.

To prevent wrong and endless writes, a status is written only for the generation that was
translated, and only over the version of the object that it was merged with. A write is not repeated
if the API server drops some fields, as it does with older CRDs. Only objects that have changed are
compared. `reports` decides when to write.
"""

from http import HTTPStatus
from typing import Final, NamedTuple

import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.config.schema.sites import differing
from meshlb.kubernetes.api import ApiError, Object, timestamp
from meshlb.kubernetes.gateway import status
from meshlb.kubernetes.gateway.listeners import class_fault
from meshlb.kubernetes.gateway.objects import ROUTE_KINDS, GatewayFindings, ObjectId
from meshlb.kubernetes.gateway.policies import POLICY_KINDS
from meshlb.kubernetes.gateway.summary import PolicyUses, policies_in
from meshlb.kubernetes.kinds import GATEWAY_CLASSES, GATEWAY_KINDS, Kind, Name
from meshlb.kubernetes.mirror import Mirror

_WITH_STATUS: Final = ("GatewayClass", "Gateway", *ROUTE_KINDS, *POLICY_KINDS)


class _Update(NamedTuple):
    """A pending status patch: the object's version, a hash of the wanted status, the changes."""

    version: str
    digest: int
    changes: Object


class StatusUpdates:
    """The status of all objects of the Gateway API.

    Attributes:
        outdated: the objects to update, each with a digest of the status that it should have.
    """

    def __init__(self, mirror: Mirror, settings: KubernetesSettings) -> None:
        """Follow the changes in `mirror`, which must not have these objects yet."""
        self._mirror = mirror
        self._controller = settings.gateway_controller or ""
        self._findings = GatewayFindings()
        self._policies: PolicyUses = {}
        self._changed: set[ObjectId] = set()
        self._written: dict[ObjectId, tuple[int, tuple[str, str]]] = {}
        """The digest of each object's latest write, and its versions before and after it."""
        self.outdated: dict[ObjectId, int] = {}
        mirror.listeners.append(self._note_change)

    def _note_change(self, kind: Kind, name: Name, _: Object | None, new: Object | None) -> None:
        if kind.name not in _WITH_STATUS:
            return
        about = ObjectId(kind.name, name)
        if new is None:
            self._changed.discard(about)
            self._written.pop(about, None)
            self.outdated.pop(about, None)
        else:
            self._changed.add(about)

    async def compare(self, findings: GatewayFindings) -> None:
        """Bring `outdated` up to date."""
        if findings is not self._findings:
            old = self._findings
            policies = policies_in(findings)
            gateways = set(differing(old.gateways, findings.gateways))
            gateways.update(name for name, _ in differing(old.attached, findings.attached))
            self._changed.update(
                (ObjectId("Gateway", name) for name in gateways),
                differing(old.routes, findings.routes),
                differing(self._policies, policies),
            )
            self._findings = findings
            self._policies = policies
        for about in list(self._changed):
            self._changed.discard(about)
            if (update := self._update_for(about)) is None:
                self.outdated.pop(about, None)
            else:
                self.outdated[about] = update.digest
            await trio.lowlevel.checkpoint()

    async def write(self, about: ObjectId) -> None:
        """Update the status of an object, if it is still outdated.

        Raises:
            ApiError: with status 409 if the object has changed meanwhile.
        """
        if (update := self._update_for(about)) is None:
            return
        kind = GATEWAY_KINDS[about.kind]
        changes = update.changes
        path = f"{self._mirror.path_of(kind, about.name)}/status"
        patch = {"metadata": {"resourceVersion": update.version}}
        try:
            result = await self._mirror.api.patch(path, {**patch, "status": changes})
        except ApiError as error:
            if kind is not GATEWAY_CLASSES or error.status != HTTPStatus.UNPROCESSABLE_ENTITY:
                raise
            # Experimental definitions before version 1.2 have the features in another form.
            changes = {**changes, "supportedFeatures": None}
            result = await self._mirror.api.patch(path, {**patch, "status": changes})
        if self._mirror.get(kind, about.name) is not None:
            version = result.get("metadata", {}).get("resourceVersion", "")
            self._written[about] = update.digest, (update.version, version)
            self._changed.add(about)

    def _update_for(self, about: ObjectId) -> _Update | None:
        manifest = self._mirror.get(GATEWAY_KINDS[about.kind], about.name)
        if manifest is None or (wanted := self._wanted(about, manifest)) is None:
            return None
        try:
            changes = status.StatusMerge(self._controller, manifest, timestamp()).changes(wanted)
        except (TypeError, AttributeError):  # A definition without a schema allows any status.
            empty = {**manifest, "status": {}}
            changes = status.StatusMerge(self._controller, empty, timestamp()).changes(wanted)
        if not changes:
            self._written.pop(about, None)
            return None
        digest = hash((manifest["uid"], manifest["generation"], repr(wanted)))
        written, versions = self._written.get(about, (None, ()))
        if written == digest and manifest["version"] in versions:
            return None
        return _Update(manifest["version"], digest, changes)

    def _wanted(self, about: ObjectId, manifest: Object) -> Object | None:
        """Return the status; None for another controller's object, or before its translation."""

        def is_latest(read: Object) -> bool:
            return all(read[key] == manifest[key] for key in ("uid", "generation"))

        if about.kind == "GatewayClass":
            is_own = manifest["spec"].get("controllerName") == self._controller
            return status.of_class(class_fault(manifest)) if is_own else None
        if about.kind == "Gateway":
            gateway = self._findings.gateways.get(about.name)
            if gateway is None or not is_latest(gateway.manifest):
                return None
            return status.of_gateway(about.name, gateway, self._findings.attached)
        if about.kind in POLICY_KINDS:
            uses = self._policies.get(about, {})
            is_translated = all(is_latest(each.manifest) for each in uses.values())
            return status.of_policy(uses) if is_translated else None
        route = self._findings.routes.get(about)
        return status.of_route(route) if route and is_latest(route.manifest) else None
