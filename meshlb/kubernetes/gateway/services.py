"""Gives each Gateway its own Service, which forwards from its address to ports on meshlb's nodes.

Two Gateways may both want port 443, so each one's Service maps 443 to a different target port on
the nodes. The Service is the only record of that port, so all nodes agree on it.

These Services are copies of a template: the Service that `kubernetes.gateway_service` names. One
node reconciles them periodically. Each time it lists the Services again, and creates or patches one
for each Gateway. It deletes a Service only after asking the API server for that Service's Gateway.
"""

import hashlib
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from itertools import chain
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.config.schema import Settings
from meshlb.kubernetes.api import ApiError, Object
from meshlb.kubernetes.gateway.objects import GROUP, Gateway
from meshlb.kubernetes.kinds import GATEWAY_ANNOTATION, GATEWAYS, SERVICES, Kind, Name
from meshlb.kubernetes.mirror import Mirror, summarize_faults
from meshlb.model import Address

PORT_COOLDOWN_S: Final = 3_600.0
"""How long a target port stays unused after a Gateway has released it.

Otherwise a kube-proxy or a node that lags behind would send the old Gateway's clients to the new
Gateway.
"""

COOLING_PORTS_MAX: Final = 128
"""The most ports that one namespace may have in cooldown.

From then on it reuses its own released ports, so that it cannot exhaust the range.
"""

RECONCILE_INTERVAL_S_MIN: Final = 1.0
"""The shortest time between two reconciliations."""

RECONCILE_INTERVAL_S_MAX: Final = 30.0
"""The longest time between two reconciliations while there are Gateways.

Watching is not enough, because the node's cache of the cluster's objects does not have all fields
of a Service. After a failure, the back-off doubles up to this time.
"""

_UID_LABEL: Final = "meshlb.io/gateway-uid"
_CLASS_ANNOTATION: Final = "meshlb.io/gateway-class"
"""The annotation with the `gatewayClassName` that the Gateway had when its Service was written."""
_COPIED_ANNOTATION: Final = "meshlb.io/copied-annotations"
"""The annotation that lists the annotations copied from the template, for their later removal."""
_COPIED_SPEC: Final = (
    *("type", "selector", "ipFamilyPolicy", "ipFamilies", "sessionAffinity", "trafficDistribution"),
    *("externalTrafficPolicy", "internalTrafficPolicy", "allocateLoadBalancerNodePorts"),
    *("loadBalancerClass", "loadBalancerSourceRanges"),
)
"""The fields of the template's `spec` that each Gateway's Service gets."""
_NOT_COPIED: Final = re.compile(
    r"helm\.sh/|argoproj\.io/|fluxcd\.io/|^kubectl\.|^external-dns\.|^meshlb\.io/|loadBalancerIPs$"
    r"|^kube-vip\.io/(?:loadbalancerIPs|loadbalancerHostname|requestedIP|hwaddr|vipHost)$"
    r"|[-./](?:name|hostname|id|ips?|ipv[46]|addresses|eip-allocations|status|sharing-key)$"
)
"""Matches the annotations that are not copied from the template.

They name one particular address or load balancer, or the tool that owns a Service.
"""

_ACCESS_ANNOTATIONS: Final = re.compile(
    r"[-./](?:acl|firewall|security-groups?|allowed|source|subnet|network|vpc|vswitch)-[a-z]+$"
)
"""Annotations that are copied despite `_NOT_COPIED`, as they restrict access to a load balancer."""

log = structlog.get_logger()


def service_name(template: Name, gateway: Name, uid: str) -> Name:
    """Return the name of a Gateway's Service, given that of the template and the Gateway's `uid`.

    The name is cut to fit the 63 characters that Kubernetes allows, and a hash keeps it unique.
    """
    digest = hashlib.blake2b(f"{template.name} {uid}".encode(), digest_size=6).hexdigest()
    readable_part = f"{template.name[:20]}-{gateway.namespace}-{gateway.name}".replace(".", "-")
    return Name(template.namespace, f"{readable_part[:50]}-{digest}")


class _CoolingPort(NamedTuple):
    """A port in cooldown: the namespace of its last Gateway, and when others may have it."""

    namespace: str
    free_at: float


class PortChooser:
    """Chooses the target ports on meshlb's nodes for the Services of Gateways."""

    def __init__(self, ports: range) -> None:
        """Choose among `ports`."""
        self.ports = ports
        self._cooldowns: dict[int, _CoolingPort] = {}
        """The released ports by number, the oldest first."""

    def release(self, port: int, namespace: str, now: float) -> None:
        """Reserve a port for `PORT_COOLDOWN_S` after a Gateway of `namespace` has released it."""
        self._cooldowns.pop(port, None)
        if port in self.ports:
            self._cooldowns[port] = _CoolingPort(namespace, now + PORT_COOLDOWN_S)

    def choose(self, seed: str, namespace: str, taken: Collection[int], now: float) -> int | None:
        """Return a port for a Gateway of `namespace`, or None if none is free.

        The search starts at a position that depends on `seed`. That makes it unlikely that a node
        which has just started, and so knows no cooldowns, chooses a port that was recently in use.
        """
        self._cooldowns = {
            port: cooldown for port, cooldown in self._cooldowns.items() if cooldown.free_at > now
        }
        own_cooling = [
            port
            for port, cooldown in self._cooldowns.items()
            if cooldown.namespace == namespace and port not in taken
        ]
        if len(own_cooling) >= COOLING_PORTS_MAX:
            return own_cooling[0]

        start = int.from_bytes(hashlib.blake2b(seed.encode()).digest()) % len(self.ports)
        candidates = chain(self.ports[start:], self.ports[:start])
        free = (port for port in candidates if port not in taken and port not in self._cooldowns)
        # As a last resort, reuse a port that this namespace has released itself.
        return next(chain(free, own_cooling), None)


class GatewayServices:
    """Creates, updates and deletes the Services of Gateways.

    Attributes:
        fault: the errors of the last finished reconciliation, in one line; empty if it had none.
    """

    def __init__(self, mirror: Mirror, settings: Settings) -> None:
        """Start watching the namespace of `gateway_service`, the template for all these Services.

        `mirror` is the node's cache of Kubernetes objects, which watches keep up to date.
        """
        assert settings.kubernetes is not None
        self._mirror = mirror
        self._settings = settings.kubernetes
        assert self._settings.gateway_service is not None
        self._template = Name(*self._settings.gateway_service.split("/"))
        self._services_path = SERVICES.path(self._template.namespace)

        first_port, last_port = map(int, self._settings.gateway_ports.split("-"))
        self._chooser = PortChooser(range(first_port, last_port + 1))
        servers = (settings.admin, settings.redis, settings.cluster, *settings.listeners)
        binds = chain(
            (server.bind for server in servers if server), settings.dns.bind if settings.dns else ()
        )
        self._own_ports = {bind.port for bind in binds if isinstance(bind, Address)}
        """The ports that the node's own configuration binds, which no Gateway may get."""

        self._next_reconcile_at = 0.0
        """When to reconcile even if no Gateway changes; 0 for as soon as possible."""
        self._backoff_s = RECONCILE_INTERVAL_S_MIN
        """The delay after a failed reconciliation; it doubles while they keep failing."""
        self._reconcile_errors: list[str] = []
        """The errors that the reconciliation in progress has met so far."""
        self.fault = ""
        # A `permanent` watch stays for as long as the node runs.
        mirror.permanent.add((SERVICES, self._template.namespace))
        mirror.follow([(SERVICES, self._template.namespace)])

    async def run(self, get_gateways: Callable[[], Mapping[Name, Gateway] | None]) -> None:
        """Keep the Services up to date until cancelled.

        `get_gateways` returns the current Gateways, or None while another node writes the Services.
        """
        previous_ports = None
        self._mirror.listeners.append(self._on_object_changed)
        try:
            while True:
                current_gateways = get_gateways()
                required_ports = {
                    name: (gateway.manifest["uid"], gateway.target_ports)
                    for name, gateway in (current_gateways or {}).items()
                }
                retry_after_s = 0.0
                if current_gateways is None:
                    self.fault = ""
                    # Reconcile as soon as this node becomes the writer.
                    self._next_reconcile_at = 0.0
                elif (
                    required_ports != previous_ports
                    or trio.current_time() >= self._next_reconcile_at
                ):
                    retry_after_s = await self._try_reconcile(current_gateways)
                previous_ports = required_ports
                await trio.sleep(max(retry_after_s, RECONCILE_INTERVAL_S_MIN))
        finally:
            self._mirror.listeners.remove(self._on_object_changed)

    def _on_object_changed(
        self, kind: Kind, name: Name, old: Object | None, new: Object | None
    ) -> None:
        """Reconcile soon when a Service changes, and release the target ports that it has lost."""
        if kind is not SERVICES or name.namespace != self._template.namespace:
            return
        self._next_reconcile_at = 0.0
        # In the cache, a Service that was made for a Gateway names that Gateway under "gateway".
        if old is not None and "gateway" in old:
            new_targets = (new or {}).get("targets", {})
            for port in set(old["targets"].values()) - set(new_targets.values()):
                self._release(port, old["gateway"])

    def _release(self, port: int, gateway: str) -> None:
        """Start the cooldown of a target port; `gateway` is its last user, as `NAMESPACE/NAME`."""
        self._chooser.release(port, gateway.partition("/")[0], trio.current_time())

    async def _try_reconcile(self, gateways: Mapping[Name, Gateway]) -> float:
        """Reconcile if that is needed; return the API server's `Retry-After` in seconds, or 0."""
        self._next_reconcile_at = math.inf
        self._reconcile_errors = []
        was_failing = bool(self.fault)
        retry_after_s = 0.0
        if self._needs_reconcile(gateways):
            try:
                await self._reconcile(gateways)
            except ApiError as error:
                self._reconcile_errors.append(f"cannot write the Services of Gateways: {error}")
                retry_after_s = error.retry_after_s
            self._schedule_reconcile(was_failing=was_failing)
        self.fault = summarize_faults(self._reconcile_errors)
        if self.fault and not was_failing:
            log.warning("cannot write the Services of Gateways", reason=self.fault)
        return retry_after_s

    def _needs_reconcile(self, gateways: Mapping[Name, Gateway]) -> bool:
        """Return whether any Gateway needs a Service, or a Gateway's Service exists."""
        if any(gateway.target_ports for gateway in gateways.values()):
            return True
        return any(
            name.namespace == self._template.namespace and "gateway" in service
            for name, service in self._mirror.all(SERVICES)
        )

    def _schedule_reconcile(self, *, was_failing: bool) -> None:
        if was_failing:
            self._backoff_s = min(2 * self._backoff_s, RECONCILE_INTERVAL_S_MAX)
        else:
            self._backoff_s = RECONCILE_INTERVAL_S_MIN
        delay_s = self._backoff_s if self._reconcile_errors else RECONCILE_INTERVAL_S_MAX
        # A change or a conflict during this reconciliation may have asked for the next one already.
        self._next_reconcile_at = min(self._next_reconcile_at, trio.current_time() + delay_s)

    async def _reconcile(self, gateways: Mapping[Name, Gateway]) -> None:
        """Write a Service for each of `gateways`, and delete those that are no longer used."""
        all_services, _ = await self._mirror.api.list(
            self._services_path, {}, lambda untrimmed: untrimmed
        )
        services = {Name.of(service): service for service in all_services}
        if (template := services.get(self._template)) is None:
            raise ApiError(
                f"there is no Service {self._template}; see `kubernetes.gateway_service`"
            )

        # Count the users of each target port: the template, its copies, and the node itself.
        copies = (
            service
            for service in all_services
            if _UID_LABEL in service["metadata"].get("labels", {})
        )
        port_uses = Counter(
            port for service in (template, *copies) for port in _target_ports(service).values()
        )
        port_uses.update(self._own_ports)

        # Both map the name of a Service to the name of its owner, which is a Gateway.
        existing = {
            name: owner for name, service in services.items() if (owner := self._owner_of(service))
        }
        wanted = {
            service_name(self._template, owner, gateway.manifest["uid"]): owner
            for owner, gateway in gateways.items()
        }

        per_namespace = Counter(owner.namespace for owner in existing.values())
        for name, owner in wanted.items():
            with self._isolate_errors(owner):
                if not gateways[owner].target_ports:
                    continue  # A refused Gateway keeps its Service, and so its address.
                if name not in existing:
                    # Services that are still to be deleted count towards the quota too.
                    per_namespace[owner.namespace] += 1
                    if per_namespace[owner.namespace] > self._settings.gateways_per_namespace:
                        raise ApiError("those of its namespace's earlier Gateways still exist", 403)
                await self._write_service(
                    owner, gateways[owner], template, services.get(name), port_uses
                )

        for name in existing.keys() - wanted.keys():
            with self._isolate_errors(existing[name]):
                await self._delete_if_unused(existing[name], services[name])

    @contextmanager
    def _isolate_errors(self, gateway: Name) -> Iterator[None]:
        """Record and swallow an error that concerns only `gateway`, so that the others go on.

        An error without an HTTP status is raised again, which is why this class gives its own
        errors about one Gateway the status 403.
        """
        try:
            yield
        except ApiError as error:
            if error.retry_after_s or not error.status:
                raise  # The API server is overloaded or unusable, which concerns all Gateways.
            if error.status == HTTPStatus.CONFLICT:
                self._next_reconcile_at = 0.0  # The Service has changed since it was listed.
            else:
                self._reconcile_errors.append(
                    f"cannot write the Service of the Gateway {gateway}: {error}"
                )

    def _owner_of(self, service: Object) -> Name | None:
        """Return the Gateway for which this controller has made a Service, or None."""
        metadata = service["metadata"]
        annotation = metadata.get("annotations", {}).get(GATEWAY_ANNOTATION, "")
        namespace, _, name = annotation.partition("/")
        owner = Name(namespace, name)
        uid = metadata.get("labels", {}).get(_UID_LABEL, "")
        # The annotation is trusted only if the Service also has the name that we would give it.
        return owner if Name.of(service) == service_name(self._template, owner, uid) else None

    async def _write_service(
        self,
        owner: Name,
        gateway: Gateway,
        template: Object,
        old: Object | None,
        port_uses: Counter[int],
    ) -> None:
        """Create or patch a Gateway's Service.

        Args:
            owner: the name of `gateway`.
            old: its existing Service, if it has one.
            port_uses: the number of users of each target port.
        """
        old_targets = _target_ports(old) if old else {}
        new_targets = {
            port: self._port_for(owner, gateway, old_targets.get(port), port_uses)
            for port in gateway.target_ports
        }
        new = _service_from_template(template, owner, gateway, new_targets)
        if old is None:
            await self._mirror.api.create(self._services_path, new)
            log.info("Service of a Gateway created", gateway=str(owner), service=str(Name.of(new)))
        elif patch := _merge_patch(old, new):
            for port in {*old_targets.values()} - {*new_targets.values()}:
                self._release(port, str(owner))
            await self._mirror.api.patch(f"{self._services_path}/{Name.of(old).name}", patch)

    def _port_for(
        self, owner: Name, gateway: Gateway, old_port: int | None, port_uses: Counter[int]
    ) -> int:
        """Return `old_port` if it can stay; else choose a target port and add it to `port_uses`."""
        if old_port is not None and old_port in self._chooser.ports and port_uses[old_port] == 1:
            return old_port
        port = self._chooser.choose(
            gateway.manifest["uid"], owner.namespace, port_uses, trio.current_time()
        )
        if port is None:
            raise ApiError("no port is free; widen `kubernetes.gateway_ports`", 403)
        port_uses[port] += 1
        return port

    async def _delete_if_unused(self, owner: Name, service: Object) -> None:
        """Delete a Service if its Gateway is gone, or has moved to another class."""
        api = self._mirror.api
        metadata = service["metadata"]
        if "deletionTimestamp" in metadata:
            return  # It is being deleted already.

        # Ask the API server itself, as the cache may lag behind. `collection.group` has the
        # version of the API in which this cluster serves Gateways.
        query = {"fieldSelector": f"metadata.name={owner.name}"}
        collection = self._mirror.collection_for(GATEWAYS, owner.namespace)
        path = GATEWAYS.path(owner.namespace, collection.group if collection else "")
        gateways, _ = await api.list(path, query, GATEWAYS.trim)
        uid_and_class = (
            metadata["labels"][_UID_LABEL],
            metadata["annotations"].get(_CLASS_ANNOTATION),
        )
        is_unused = all(
            (gateway["uid"], gateway["spec"].get("gatewayClassName")) != uid_and_class
            for gateway in gateways
        )
        if is_unused:
            for port in _target_ports(service).values():
                self._release(port, str(owner))
            await api.delete(f"{self._services_path}/{metadata['name']}", uid=metadata["uid"])
            name = str(Name.of(service))
            log.info("Service of a Gateway deleted", gateway=str(owner), service=name)


def _target_ports(service: Object) -> dict[int, int]:
    """Map each port of a Service to its `targetPort`."""
    return {entry["port"]: entry.get("targetPort") for entry in service["spec"].get("ports") or ()}


def _service_from_template(
    template: Object, owner: Name, gateway: Gateway, ports: Mapping[int, int]
) -> Object:
    """Return the manifest of a Gateway's Service; `ports` maps its ports to their target ports.

    Most of the template's annotations are copied: they may be what keeps a load balancer internal.
    """
    template_metadata = template["metadata"]
    uid = gateway.manifest["uid"]
    copied_annotations = {
        key: value
        for key, value in template_metadata.get("annotations", {}).items()
        if _ACCESS_ANNOTATIONS.search(key) or not _NOT_COPIED.search(key)
    }
    return {
        "metadata": {
            **service_name(Name.of(template), owner, uid)._asdict(),
            "labels": {_UID_LABEL: uid, f"{GROUP}/gateway-name": owner.name[:63].rstrip(".-")},
            "annotations": {
                **copied_annotations,
                GATEWAY_ANNOTATION: str(owner),
                _CLASS_ANNOTATION: gateway.manifest["spec"]["gatewayClassName"],
                _COPIED_ANNOTATION: " ".join(sorted(copied_annotations)),
            },
            # With the template as its owner, Kubernetes deletes this Service when the template is
            # deleted.
            "ownerReferences": [
                {
                    "apiVersion": "v1",
                    "kind": "Service",
                    "name": template_metadata["name"],
                    "uid": template_metadata["uid"],
                }
            ],
        },
        "spec": {
            **{key: template["spec"].get(key) for key in _COPIED_SPEC},
            "ports": [
                {"name": f"port-{port}", "port": port, "targetPort": target}
                for port, target in sorted(ports.items())
            ],
        },
    }


def _merge_patch(old: Object, new: Object) -> Object:
    """Return the merge patch that turns the Service `old` into `new`; empty if none is needed.

    Labels and annotations that others have added stay. In a merge patch, None removes a key, so
    `dict.fromkeys(old_keys) | new_mapping` replaces a mapping.
    """
    old_metadata = old["metadata"]
    new_metadata = new["metadata"]
    spec_patch = {
        key: new["spec"][key] for key in _COPIED_SPEC if new["spec"][key] != old["spec"].get(key)
    }
    if spec_patch.get("selector"):
        spec_patch["selector"] = (
            dict.fromkeys(old["spec"].get("selector", ())) | spec_patch["selector"]
        )
    if _target_ports(old) != _target_ports(new):
        # This replaces the whole list, but the API server keeps the `nodePort` of each named port.
        spec_patch["ports"] = new["spec"]["ports"]

    is_metadata_current = all(
        new_metadata[key].items() <= old_metadata.get(key, {}).items()
        for key in ("labels", "annotations")
    )
    if "deletionTimestamp" in old_metadata or (is_metadata_current and not spec_patch):
        return {}

    previously_copied = old_metadata.get("annotations", {}).get(_COPIED_ANNOTATION, "").split()
    annotations = dict.fromkeys(previously_copied) | new_metadata["annotations"]
    # With `resourceVersion`, the patch fails if the Service has changed since it was listed.
    metadata = {
        **new_metadata,
        "annotations": annotations,
        "resourceVersion": old_metadata["resourceVersion"],
    }
    return {"metadata": metadata, "spec": spec_patch}
