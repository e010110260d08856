"""Gives each Gateway a Service, which leads from an address of its own to ports of the nodes.

Two Gateways may both want port 443, so each one's Service maps 443 to a different port of the
nodes. The Service is the only record of that port, so all nodes agree on it.

These Services are copies of the *model*, the Service that `kubernetes.gateway_service` names. They
are reconciled in *rounds*. A round lists the Services again, creates or patches one for each
Gateway, and deletes one only after asking the API server for its Gateway.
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
from meshlb.kubernetes.mirror import Mirror, summarize
from meshlb.model import Address

PORT_COOLDOWN_S: Final = 3_600.0
"""How long a port stays unused after a Gateway has had it. A kube-proxy or a node that lags behind
would send the clients of one Gateway to the other."""

COOLING_PORTS_MAX: Final = 128
"""A namespace reuses its own released ports once this many rest, so it cannot exhaust the range."""

ROUND_EVERY_S: Final = 1.0
"""The shortest time between two rounds."""

ROUND_AFTER_S_MAX: Final = 30.0
"""The longest time between two rounds while there are Gateways, as the mirror does not have all
parts of a Service. After a failure, the pause doubles up to this."""

_UID_LABEL: Final = "meshlb.io/gateway-uid"
_CLASS_ANNOTATION: Final = "meshlb.io/gateway-class"
_COPIED_ANNOTATION: Final = "meshlb.io/copied-annotations"
_COPIED_SPEC: Final = (
    *("type", "selector", "ipFamilyPolicy", "ipFamilies", "sessionAffinity", "trafficDistribution"),
    *("externalTrafficPolicy", "internalTrafficPolicy", "allocateLoadBalancerNodePorts"),
    *("loadBalancerClass", "loadBalancerSourceRanges"),
)
_NOT_COPIED: Final = re.compile(
    r"helm\.sh/|argoproj\.io/|fluxcd\.io/|^kubectl\.|^external-dns\.|^meshlb\.io/|loadBalancerIPs$"
    r"|[-./](?:name|hostname|id|ips?|ipv[46]|addresses|eip-allocations|status|sharing-key)$"
)
"""The annotations that name one address or load balancer, or the tool that owns a Service."""

_RESTRICTING: Final = re.compile(
    r"[-./](?:acl|firewall|security-groups?|allowed|source|subnet|network|vpc|vswitch)-[a-z]+$"
)
"""Annotations that are copied despite `_NOT_COPIED`, as they restrict access to a load balancer."""

log = structlog.get_logger()


def service_name(model: Name, gateway: Name, uid: str) -> Name:
    """Return the name of a Gateway's Service, which is a copy of `model`."""
    digest = hashlib.blake2b(f"{model.name} {uid}".encode(), digest_size=6).hexdigest()
    words = f"{model.name[:20]}-{gateway.namespace}-{gateway.name}".replace(".", "-")
    return Name(model.namespace, f"{words[:50]}-{digest}")


class _CoolingPort(NamedTuple):
    """A released port: the namespace of its last Gateway, and when others may have it."""

    namespace: str
    free_at: float


class PortChooser:
    """Chooses the ports of the nodes for Gateways."""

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
        """Return a free port, or None.

        `seed` spreads the ports, for a node that has just started and knows no cooldowns.
        """
        self._cooldowns = {
            port: rest for port, rest in self._cooldowns.items() if rest.free_at > now
        }
        own_cooling = [
            port
            for port, rest in self._cooldowns.items()
            if rest.namespace == namespace and port not in taken
        ]
        if len(own_cooling) >= COOLING_PORTS_MAX:
            return own_cooling[0]
        start = int.from_bytes(hashlib.blake2b(seed.encode()).digest()) % len(self.ports)
        spread = chain(self.ports[start:], self.ports[:start])
        free = (port for port in spread if port not in taken and port not in self._cooldowns)
        return next(chain(free, own_cooling), None)


class GatewayServices:
    """Writes the Services of Gateways.

    Attributes:
        fault: the errors of the last finished round in one line; empty if there were none.
    """

    def __init__(self, mirror: Mirror, settings: Settings) -> None:
        """Start watching the namespace of `gateway_service`, the model for all these Services."""
        assert settings.kubernetes is not None
        self._mirror = mirror
        self._settings = settings.kubernetes
        assert self._settings.gateway_service is not None
        self._model = Name(*self._settings.gateway_service.split("/"))
        self._path = SERVICES.path(self._model.namespace)
        first, last = map(int, self._settings.gateway_ports.split("-"))
        self._chooser = PortChooser(range(first, last + 1))
        tables = (settings.admin, settings.redis_clients, settings.cluster, *settings.listeners)
        binds = chain(
            (each.bind for each in tables if each), settings.dns.bind if settings.dns else ()
        )
        self._own_ports = {each.port for each in binds if isinstance(each, Address)}
        self._next_round_at = 0.0
        """When a round is due even if no Gateway changes; 0 for as soon as possible."""
        self._backoff_s = ROUND_EVERY_S
        """The time from a failed round to the next; it doubles while rounds keep failing."""
        self._round_errors: list[str] = []
        """The errors that the round in progress has met so far."""
        self.fault = ""
        mirror.permanent.add((SERVICES, self._model.namespace))
        mirror.follow([(SERVICES, self._model.namespace)])

    async def run(self, gateways: Callable[[], Mapping[Name, Gateway] | None]) -> None:
        """Keep the Services current until cancelled; `gateways` is None if another node writes."""
        previous_needs = None
        self._mirror.listeners.append(self._note_change)
        try:
            while True:
                wanted = gateways()
                needs = {
                    name: (gateway.manifest["uid"], gateway.ports)
                    for name, gateway in (wanted or {}).items()
                }
                retry_after_s = 0.0
                if wanted is None:
                    self.fault = ""
                    self._next_round_at = 0.0
                elif needs != previous_needs or trio.current_time() >= self._next_round_at:
                    retry_after_s = await self._try_round(wanted)
                previous_needs = needs
                await trio.sleep(max(retry_after_s, ROUND_EVERY_S))
        finally:
            self._mirror.listeners.remove(self._note_change)

    def _note_change(self, kind: Kind, name: Name, old: Object | None, new: Object | None) -> None:
        """Ask for a round when a Service changes, and release the ports that it has lost."""
        if kind is not SERVICES or name.namespace != self._model.namespace:
            return
        self._next_round_at = 0.0
        if old is not None and "gateway" in old:
            new_targets = (new or {}).get("targets", {})
            for port in set(old["targets"].values()) - set(new_targets.values()):
                self._release(port, old["gateway"])

    def _release(self, port: int, gateway: str) -> None:
        self._chooser.release(port, gateway.partition("/")[0], trio.current_time())

    async def _try_round(self, gateways: Mapping[Name, Gateway]) -> float:
        """Do a round if one is needed; return the API server's `Retry-After` in seconds, or 0."""
        self._next_round_at = math.inf
        self._round_errors = []
        was_failing = bool(self.fault)
        retry_after_s = 0.0
        if self._needs_round(gateways):
            try:
                await self._round(gateways)
            except ApiError as error:
                self._round_errors.append(f"cannot write the Services of Gateways: {error}")
                retry_after_s = error.retry_after_s
            self._schedule_next_round(was_failing=was_failing)
        self.fault = summarize(self._round_errors)
        if self.fault and not was_failing:
            log.warning("cannot write the Services of Gateways", reason=self.fault)
        return retry_after_s

    def _needs_round(self, gateways: Mapping[Name, Gateway]) -> bool:
        """Return whether any Gateway needs a Service, or a Gateway's Service exists."""
        if any(gateway.ports for gateway in gateways.values()):
            return True
        return any(
            name.namespace == self._model.namespace and "gateway" in service
            for name, service in self._mirror.all(SERVICES)
        )

    def _schedule_next_round(self, *, was_failing: bool) -> None:
        if was_failing:
            self._backoff_s = min(2 * self._backoff_s, ROUND_AFTER_S_MAX)
        else:
            self._backoff_s = ROUND_EVERY_S
        delay_s = self._backoff_s if self._round_errors else ROUND_AFTER_S_MAX
        # A change or a conflict during this round may have asked for the next one already.
        self._next_round_at = min(self._next_round_at, trio.current_time() + delay_s)

    async def _round(self, gateways: Mapping[Name, Gateway]) -> None:
        """Write a Service for each of `gateways`, and delete those that are no longer used."""
        listed, _ = await self._mirror.api.list(self._path, {}, lambda whole: whole)
        services = {Name.of(each): each for each in listed}
        if (model := services.get(self._model)) is None:
            raise ApiError(f"there is no Service {self._model}; see `kubernetes.gateway_service`")
        copies = (each for each in listed if _UID_LABEL in each["metadata"].get("labels", {}))
        uses = Counter(port for each in (model, *copies) for port in _targets(each).values())
        uses.update(self._own_ports)
        # Both map the name of a Service to the name of its Gateway.
        made = {name: owner for name, each in services.items() if (owner := self._owner_of(each))}
        wanted = {
            service_name(self._model, owner, gateway.manifest["uid"]): owner
            for owner, gateway in gateways.items()
        }
        per_namespace = Counter(owner.namespace for owner in made.values())
        for name, owner in wanted.items():
            with self._writing(owner):
                if not gateways[owner].ports:
                    continue  # It keeps its address while it is refused.
                if name not in made:
                    per_namespace[owner.namespace] += 1
                    if per_namespace[owner.namespace] > self._settings.gateways_per_namespace:
                        raise ApiError("those of its namespace's earlier Gateways still exist", 403)
                await self._write(owner, gateways[owner], model, services.get(name), uses)
        for name in made.keys() - wanted.keys():
            with self._writing(made[name]):
                await self._delete_if_unused(made[name], services[name])

    @contextmanager
    def _writing(self, gateway: Name) -> Iterator[None]:
        """Record a refusal that concerns only one Gateway, so that it holds up no other."""
        try:
            yield
        except ApiError as error:
            if error.retry_after_s or not error.status:
                raise  # The API server is overloaded or unusable, which concerns all Gateways.
            if error.status == HTTPStatus.CONFLICT:
                self._next_round_at = 0.0  # The Service has changed since it was listed.
            else:
                self._round_errors.append(
                    f"cannot write the Service of the Gateway {gateway}: {error}"
                )

    def _owner_of(self, service: Object) -> Name | None:
        """Return the Gateway for which this controller has made a Service, or None."""
        metadata = service["metadata"]
        annotation = metadata.get("annotations", {}).get(GATEWAY_ANNOTATION, "")
        namespace, _, name = annotation.partition("/")
        owner = Name(namespace, name)
        uid = metadata.get("labels", {}).get(_UID_LABEL, "")
        return owner if Name.of(service) == service_name(self._model, owner, uid) else None

    async def _write(
        self, owner: Name, gateway: Gateway, model: Object, old: Object | None, uses: Counter[int]
    ) -> None:
        """Create or patch a Gateway's Service; `uses` counts the users of each port of a node."""
        before = _targets(old) if old else {}
        ports = {p: self._port_for(owner, gateway, before.get(p), uses) for p in gateway.ports}
        new = _copy_of(model, owner, gateway, ports)
        if old is None:
            await self._mirror.api.create(self._path, new)
            log.info("Service of a Gateway created", gateway=str(owner), service=str(Name.of(new)))
        elif changes := _changes(old, new):
            for port in {*before.values()} - {*ports.values()}:
                self._release(port, str(owner))
            await self._mirror.api.patch(f"{self._path}/{Name.of(old).name}", changes)

    def _port_for(self, owner: Name, gateway: Gateway, old: int | None, uses: Counter[int]) -> int:
        """Return the `old` port if it can stay, or else a new one, which is added to `uses`."""
        if old is not None and old in self._chooser.ports and uses[old] == 1:
            return old
        port = self._chooser.choose(
            gateway.manifest["uid"], owner.namespace, uses, trio.current_time()
        )
        if port is None:
            raise ApiError("no port is free; widen `kubernetes.gateway_ports`", 403)
        uses[port] += 1
        return port

    async def _delete_if_unused(self, owner: Name, service: Object) -> None:
        """Delete a Service if its Gateway is gone, or has moved to another class."""
        api = self._mirror.api
        metadata = service["metadata"]
        if "deletionTimestamp" in metadata:
            return
        query = {"fieldSelector": f"metadata.name={owner.name}"}
        known = self._mirror.covering(GATEWAYS, owner.namespace)
        path = GATEWAYS.path(owner.namespace, known.group if known else "")
        found, _ = await api.list(path, query, GATEWAYS.reduce)
        made_for = metadata["labels"][_UID_LABEL], metadata["annotations"].get(_CLASS_ANNOTATION)
        if all((each["uid"], each["spec"].get("gatewayClassName")) != made_for for each in found):
            for port in _targets(service).values():
                self._release(port, str(owner))
            await api.delete(f"{self._path}/{metadata['name']}", uid=metadata["uid"])
            name = str(Name.of(service))
            log.info("Service of a Gateway deleted", gateway=str(owner), service=name)


def _targets(service: Object) -> dict[int, int]:
    """Return the port of the nodes to which each port of a Service leads."""
    return {each["port"]: each.get("targetPort") for each in service["spec"].get("ports") or ()}


def _copy_of(model: Object, owner: Name, gateway: Gateway, ports: Mapping[int, int]) -> Object:
    """Return a Gateway's Service. Its annotations may be what keeps a load balancer internal."""
    given = model["metadata"]
    uid = gateway.manifest["uid"]
    copied = {
        k: v
        for k, v in given.get("annotations", {}).items()
        if _RESTRICTING.search(k) or not _NOT_COPIED.search(k)
    }
    return {
        "metadata": {
            **service_name(Name.of(model), owner, uid)._asdict(),
            "labels": {_UID_LABEL: uid, f"{GROUP}/gateway-name": owner.name[:63].rstrip(".-")},
            "annotations": {
                **copied,
                GATEWAY_ANNOTATION: str(owner),
                _CLASS_ANNOTATION: gateway.manifest["spec"]["gatewayClassName"],
                _COPIED_ANNOTATION: " ".join(sorted(copied)),
            },
            "ownerReferences": [
                {"apiVersion": "v1", "kind": "Service", "name": given["name"], "uid": given["uid"]}
            ],
        },
        "spec": {
            **{key: model["spec"].get(key) for key in _COPIED_SPEC},
            "ports": [
                {"name": f"port-{port}", "port": port, "targetPort": target}
                for port, target in sorted(ports.items())
            ],
        },
    }


def _changes(old: Object, new: Object) -> Object:
    """Return the merge patch from `old` to `new`, or nothing. What others have added stays.

    In a merge patch, None removes a key. So `dict.fromkeys(earlier) | wanted` replaces a mapping.
    """
    was, now = old["metadata"], new["metadata"]
    spec = {
        key: new["spec"][key] for key in _COPIED_SPEC if new["spec"][key] != old["spec"].get(key)
    }
    if spec.get("selector"):
        spec["selector"] = dict.fromkeys(old["spec"].get("selector", ())) | spec["selector"]
    if _targets(old) != _targets(new):
        spec["ports"] = new["spec"]["ports"]  # The API server keeps the `nodePort` of each name.
    has_all = all(now[key].items() <= was.get(key, {}).items() for key in ("labels", "annotations"))
    if "deletionTimestamp" in was or (has_all and not spec):
        return {}
    earlier = was.get("annotations", {}).get(_COPIED_ANNOTATION, "").split()
    annotations = dict.fromkeys(earlier) | now["annotations"]
    metadata = {**now, "annotations": annotations, "resourceVersion": was["resourceVersion"]}
    return {"metadata": metadata, "spec": spec}
