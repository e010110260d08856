"""Gives each Gateway a Service, which leads from an address of its own to ports of the nodes.

Two Gateways may both want port 443, so each one's Service maps 443 to a different port of the
nodes. The Service is the only record of that port, so all nodes agree on it. Each round lists the
Services again, and deletes one only after asking the API server for its Gateway.
"""

import hashlib
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from itertools import chain
from typing import Final

import structlog
import trio

from meshlb.config.schema import Settings
from meshlb.kubernetes.api import ApiError, Object
from meshlb.kubernetes.gateway.objects import GROUP, Gateway
from meshlb.kubernetes.kinds import GATEWAY_ANNOTATION, GATEWAYS, SERVICES, Kind, Name
from meshlb.kubernetes.mirror import Mirror, summarize
from meshlb.model import Address

PORT_RESTS_S: Final = 3_600.0
"""How long a port stays unused after a Gateway has had it. A kube-proxy or a node that lags behind
would send the clients of one Gateway to the other."""

RESTING_PORTS_MAX: Final = 128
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


class PortChooser:
    """Chooses the ports of the nodes for Gateways."""

    def __init__(self, ports: range) -> None:
        """Choose among `ports`."""
        self.ports = ports
        self._resting: dict[int, tuple[str, float]] = {}
        """Released port -> (its last namespace, when it becomes free), the oldest first."""

    def release(self, port: int, namespace: str, now: float) -> None:
        """Reserve a port for `PORT_RESTS_S` after a Gateway of `namespace` has stopped using it."""
        self._resting.pop(port, None)
        if port in self.ports:
            self._resting[port] = namespace, now + PORT_RESTS_S

    def choose(self, seed: str, namespace: str, taken: Collection[int], now: float) -> int | None:
        """Return a free port, or None.

        `seed` spreads the ports, for a node that has just started and knows no resting ones.
        """
        resting = self._resting = {p: each for p, each in self._resting.items() if each[1] > now}
        own = [port for port, each in resting.items() if each[0] == namespace and port not in taken]
        start = int.from_bytes(hashlib.blake2b(seed.encode()).digest()) % len(self.ports)
        spread = chain(self.ports[start:], self.ports[:start])
        free = (port for port in spread if port not in taken and port not in resting)
        return own[0] if len(own) >= RESTING_PORTS_MAX else next(chain(free, own), None)


class GatewayServices:
    """Writes the Services of Gateways.

    Attributes:
        fault: what cannot be written, and why; empty if nothing has failed.
    """

    def __init__(self, mirror: Mirror, settings: Settings) -> None:
        """Start watching the namespace of `gateway_service`, the model for all these Services."""
        assert settings.kubernetes is not None
        self._mirror, self._settings = mirror, settings.kubernetes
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
        self._due_at, self._pause_s = 0.0, ROUND_EVERY_S
        self._faults: list[str] = []
        self.fault = ""
        mirror.lasting.add((SERVICES, self._model.namespace))
        mirror.follow([(SERVICES, self._model.namespace)])

    async def run(self, gateways: Callable[[], Mapping[Name, Gateway] | None]) -> None:
        """Keep the Services current until cancelled; `gateways` is None if another node writes."""
        seen = None
        self._mirror.listeners.append(self._note_change)
        try:
            while True:
                wanted, pause_s = gateways(), 0.0
                needs = {n: (g.manifest["uid"], g.ports) for n, g in (wanted or {}).items()}
                if wanted is None:
                    self.fault, self._due_at = "", 0.0
                elif needs != seen or trio.current_time() >= self._due_at:
                    pause_s = await self._try_round(wanted)
                seen = needs
                await trio.sleep(max(pause_s, ROUND_EVERY_S))
        finally:
            self._mirror.listeners.remove(self._note_change)

    def _note_change(self, kind: Kind, name: Name, old: Object | None, new: Object | None) -> None:
        if kind is SERVICES and name.namespace == self._model.namespace:
            self._due_at = 0.0
            if old is not None and "gateway" in old:
                for port in {*old["targets"].values()} - {*(new or {}).get("targets", {}).values()}:
                    self._release(port, old["gateway"])

    def _release(self, port: int, gateway: str) -> None:
        self._chooser.release(port, gateway.partition("/")[0], trio.current_time())

    async def _try_round(self, gateways: Mapping[Name, Gateway]) -> float:
        """Do a round if one is needed, and return the pause that the API server has asked for."""
        self._due_at, self._faults, asked_s = math.inf, [], 0.0
        known = (s for n, s in self._mirror.all(SERVICES) if n.namespace == self._model.namespace)
        if any(each.ports for each in gateways.values()) or any("gateway" in s for s in known):
            try:
                await self._round(gateways)
            except ApiError as error:
                self._faults.append(f"cannot write the Services of Gateways: {error}")
                asked_s = error.retry_after_s
            self._pause_s = min(2 * self._pause_s, ROUND_AFTER_S_MAX) if self.fault else 1.0
            pause_s = self._pause_s if self._faults else ROUND_AFTER_S_MAX
            self._due_at = min(self._due_at, trio.current_time() + pause_s)
        before, self.fault = self.fault, summarize(self._faults)
        if self.fault and not before:
            log.warning("cannot write the Services of Gateways", reason=self.fault)
        return asked_s

    async def _round(self, gateways: Mapping[Name, Gateway]) -> None:
        listed, _ = await self._mirror.api.list(self._path, {}, lambda whole: whole)
        services = {Name.of(each): each for each in listed}
        if (model := services.get(self._model)) is None:
            raise ApiError(f"there is no Service {self._model}; see `kubernetes.gateway_service`")
        made = {name: owner for name, each in services.items() if (owner := self._owner_of(each))}
        copies = (each for each in listed if _UID_LABEL in each["metadata"].get("labels", {}))
        uses = Counter(port for each in (model, *copies) for port in _targets(each).values())
        uses.update(self._own_ports)
        wanted = {service_name(self._model, n, g.manifest["uid"]): n for n, g in gateways.items()}
        counts = Counter(owner.namespace for owner in made.values())
        for name, owner in wanted.items():
            with self._writing(owner):
                if not gateways[owner].ports:
                    continue  # It keeps its address while it is refused.
                if name not in made:
                    counts[owner.namespace] += 1
                    if counts[owner.namespace] > self._settings.gateways_per_namespace:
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
                raise
            if error.status == HTTPStatus.CONFLICT:
                self._due_at = 0.0
            else:
                self._faults.append(f"cannot write the Service of the Gateway {gateway}: {error}")

    def _owner_of(self, service: Object) -> Name | None:
        """Return the Gateway for which this controller has made a Service, or None."""
        metadata = service["metadata"]
        owner = Name(
            *metadata.get("annotations", {}).get(GATEWAY_ANNOTATION, "").partition("/")[::2]
        )
        uid = metadata.get("labels", {}).get(_UID_LABEL, "")
        return owner if Name.of(service) == service_name(self._model, owner, uid) else None

    async def _write(
        self, owner: Name, gateway: Gateway, model: Object, old: Object | None, uses: Counter[int]
    ) -> None:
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
        api, metadata = self._mirror.api, service["metadata"]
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
    return {each["port"]: each.get("targetPort") for each in service["spec"].get("ports") or ()}


def _copy_of(model: Object, owner: Name, gateway: Gateway, ports: Mapping[int, int]) -> Object:
    """Return a Gateway's Service. Its annotations may be what keeps a load balancer internal."""
    given, uid = model["metadata"], gateway.manifest["uid"]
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
    """Return the merge patch from `old` to `new`, or nothing. What others have added stays."""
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
