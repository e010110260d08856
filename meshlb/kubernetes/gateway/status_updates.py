"""Finds the Gateway API objects whose status is outdated, and writes the new status on request.

To prevent wrong and endless writes, a status is written only for the generation that was
translated, and only over the version of the object that it was merged with. A write is not repeated
if the API server drops some fields, as it does with older CRDs. Only objects that have changed are
compared. The module `reports` decides when to write.
"""

from http import HTTPStatus
from typing import Final, NamedTuple

import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.config.schema.sites import diff_by_identity
from meshlb.kubernetes.api import ApiError, Object, timestamp
from meshlb.kubernetes.gateway import status
from meshlb.kubernetes.gateway.listeners import class_fault
from meshlb.kubernetes.gateway.objects import ROUTE_KINDS, GatewayFindings, ObjectId
from meshlb.kubernetes.gateway.policies import POLICY_KINDS
from meshlb.kubernetes.gateway.summary import PolicyUses, policies_in_use
from meshlb.kubernetes.kinds import GATEWAY_CLASSES, GATEWAY_KINDS, Kind, Name
from meshlb.kubernetes.mirror import Mirror

_KINDS_WITH_STATUS: Final = ("GatewayClass", "Gateway", *ROUTE_KINDS, *POLICY_KINDS)


class _Update(NamedTuple):
    """A status patch that has yet to be written.

    Attributes:
        version: the `resourceVersion` of the object that the patch was made for.
        digest: a hash of the wanted status, and of the object's UID and generation.
        changes: the fields of the status that have to be replaced.
    """

    version: str
    digest: int
    changes: Object


class StatusUpdates:
    """Tracks which Gateway API objects need a new status, and writes it.

    Attributes:
        outdated: the objects to update, each with a digest of the status that it should have.
    """

    def __init__(self, mirror: Mirror, settings: KubernetesSettings) -> None:
        """Subscribe to `mirror`, the node's cache of Kubernetes objects.

        The cache must not have any Gateway API objects yet, as only its changes are noticed.
        """
        self._mirror = mirror
        self._controller = settings.gateway_controller or ""
        self._findings = GatewayFindings()
        """The outcome of the translation for each object, as last passed to `compare`."""
        self._policies: PolicyUses = {}
        """The outcome for each policy, at each Gateway whose routes lead to one of its Services."""
        self._to_compare: set[ObjectId] = set()
        """The objects that have changed, or whose findings have, since they were last compared."""
        self._last_writes: dict[ObjectId, tuple[int, tuple[str, str]]] = {}
        """For each object's latest write: (its digest, the object's versions before and after)."""
        self.outdated: dict[ObjectId, int] = {}
        mirror.listeners.append(self._on_object_changed)

    def _on_object_changed(
        self, kind: Kind, name: Name, _: Object | None, new: Object | None
    ) -> None:
        if kind.name not in _KINDS_WITH_STATUS:
            return
        object_id = ObjectId(kind.name, name)
        if new is None:
            self._to_compare.discard(object_id)
            self._last_writes.pop(object_id, None)
            self.outdated.pop(object_id, None)
        else:
            self._to_compare.add(object_id)

    async def compare(self, findings: GatewayFindings) -> None:
        """Bring `outdated` up to date with `findings`, those of the routes that are in force."""
        if findings is not self._findings:
            old_findings = self._findings
            policies = policies_in_use(findings)
            changed_gateways = set(diff_by_identity(old_findings.gateways, findings.gateways))
            # The status of a Gateway includes the number of routes at each of its listeners.
            changed_gateways.update(
                name
                for name, _ in diff_by_identity(
                    old_findings.attached_counts, findings.attached_counts
                )
            )
            self._to_compare.update(
                (ObjectId("Gateway", name) for name in changed_gateways),
                diff_by_identity(old_findings.routes, findings.routes),
                diff_by_identity(self._policies, policies),
            )
            self._findings = findings
            self._policies = policies

        for object_id in list(self._to_compare):
            self._to_compare.discard(object_id)
            if (update := self._update_for(object_id)) is None:
                self.outdated.pop(object_id, None)
            else:
                self.outdated[object_id] = update.digest
            await trio.lowlevel.checkpoint()

    async def write(self, object_id: ObjectId) -> None:
        """Update the status of an object, if it is still outdated.

        Raises:
            ApiError: with status 409 if the object has changed meanwhile.
        """
        if (update := self._update_for(object_id)) is None:
            return
        kind = GATEWAY_KINDS[object_id.kind]
        changes = update.changes
        path = f"{self._mirror.path_of(kind, object_id.name)}/status"
        # With `resourceVersion`, the patch fails if the object has changed meanwhile.
        precondition = {"metadata": {"resourceVersion": update.version}}
        try:
            result = await self._mirror.api.patch(path, {**precondition, "status": changes})
        except ApiError as error:
            if kind is not GATEWAY_CLASSES or error.status != HTTPStatus.UNPROCESSABLE_ENTITY:
                raise
            # Experimental CRDs before version 1.2 expect `supportedFeatures` in another form, so
            # try again without it.
            changes = {**changes, "supportedFeatures": None}
            result = await self._mirror.api.patch(path, {**precondition, "status": changes})

        # The object may have been deleted meanwhile.
        if self._mirror.get(kind, object_id.name) is not None:
            new_version = result.get("metadata", {}).get("resourceVersion", "")
            self._last_writes[object_id] = update.digest, (update.version, new_version)
            self._to_compare.add(object_id)

    def _update_for(self, object_id: ObjectId) -> _Update | None:
        """Return the patch that an object's status needs, or None if nothing is to be written."""
        manifest = self._mirror.get(GATEWAY_KINDS[object_id.kind], object_id.name)
        if manifest is None or (wanted := self._wanted_status(object_id, manifest)) is None:
            return None
        try:
            changes = status.StatusMerge(self._controller, manifest, timestamp()).changed_fields(
                wanted
            )
        except TypeError, AttributeError:
            # A CRD without a schema allows a status of any structure. Replace such a status.
            without_status = {**manifest, "status": {}}
            changes = status.StatusMerge(
                self._controller, without_status, timestamp()
            ).changed_fields(wanted)
        if not changes:
            self._last_writes.pop(object_id, None)
            return None

        digest = hash((manifest["uid"], manifest["generation"], repr(wanted)))
        written_digest, versions = self._last_writes.get(object_id, (None, ()))
        # This status was written already. Either the cache has not seen that write yet, or the API
        # server has dropped some fields; writing it again would not help.
        if written_digest == digest and manifest["version"] in versions:
            return None
        return _Update(manifest["version"], digest, changes)

    def _wanted_status(self, object_id: ObjectId, manifest: Object) -> Object | None:
        """Return the status that an object should have.

        Return None if it belongs to another controller, or its latest generation is not translated
        yet.
        """

        def is_latest(translated: Object) -> bool:
            return all(translated[key] == manifest[key] for key in ("uid", "generation"))

        if object_id.kind == "GatewayClass":
            is_own = manifest["spec"].get("controllerName") == self._controller
            return status.class_status(class_fault(manifest)) if is_own else None
        if object_id.kind == "Gateway":
            gateway = self._findings.gateways.get(object_id.name)
            if gateway is None or not is_latest(gateway.manifest):
                return None
            return status.gateway_status(object_id.name, gateway, self._findings.attached_counts)
        if object_id.kind in POLICY_KINDS:
            by_gateway = self._policies.get(object_id, {})
            is_translated = all(is_latest(findings.manifest) for findings in by_gateway.values())
            return status.policy_status(by_gateway) if is_translated else None
        route = self._findings.routes.get(object_id)
        return status.route_status(route) if route and is_latest(route.manifest) else None
