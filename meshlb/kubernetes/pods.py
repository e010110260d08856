"""The pods of Services, from their EndpointSlices.

This maps a Service's port to the ports of its pods; `terminating_pods` decides which pods get
sessions. It implements `meshlb.upstream.discovery.pod_source.PodSource`.

A pod is reached by IPv4, or by IPv6 if it has only that. If an EndpointSlice has no port of the
Service's name for it, the number in `targetPort` applies.
"""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address
from typing import NamedTuple

import trio

from meshlb.config.values.kinds import ServicePort
from meshlb.kubernetes.api import ApiError, Object
from meshlb.kubernetes.kinds import SERVICE_LABEL, SERVICES, SLICES, Kind, Name
from meshlb.kubernetes.mirror import Mirror, WatchScope
from meshlb.kubernetes.terminating_pods import as_backends
from meshlb.upstream.discovery.pod_source import Pod


class _Port(NamedTuple):
    """A port of a Service: its name, which may be empty, and its `targetPort` if it is a number."""

    name: str
    target: int | None

    def number_in(self, ports: Mapping[str, int | None]) -> int | None:
        """Return the pods' port among a slice's `ports`; a manual slice may use another name."""
        if number := ports.get(self.name):
            return number
        if self.name or self.target in ports.values():
            return self.target
        return min(filter(None, ports.values()), default=self.target)


class ServicePods:
    """The pods of all Services in the namespaces that pools refer to."""

    def __init__(self, mirror: Mirror) -> None:
        """Use `mirror`, which must not follow anything yet."""
        self.mirror = mirror
        self._followed: set[WatchScope] = set()
        self._slices: dict[Name, dict[str, Object]] = {}
        """The slices of each Service, by their names."""
        self._changed: set[tuple[str, str]] = set()
        self._has_changed = trio.Event()
        mirror.listeners.append(self._note_change)

    def _note_change(self, kind: Kind, name: Name, old: Object | None, new: Object | None) -> None:
        if kind is SERVICES:
            self._changed.add(name)
        elif kind is SLICES:
            if old is not None:
                self._changed.add(service := Name(name.namespace, old["service"]))
                self._slices.setdefault(service, {}).pop(name.name, None)
                if not self._slices[service]:
                    del self._slices[service]
            if new is not None:
                self._changed.add(service := Name(name.namespace, new["service"]))
                self._slices.setdefault(service, {})[name.name] = new
        if self._changed:
            self._has_changed.set()

    async def changed(self) -> Collection[tuple[str, str]]:
        """Wait for a change, and return the Services whose pods may differ since the last call."""
        await self._has_changed.wait()
        changed, self._changed, self._has_changed = self._changed, set(), trio.Event()
        return changed

    async def wait_for(self, sources: Iterable[ServicePort]) -> None:
        """Wait until the pods of these Services are known."""
        scopes = _watch_scopes(sources)
        self._followed |= scopes
        await self.mirror.wait_for(scopes)

    def follow(self, sources: Iterable[ServicePort]) -> None:
        """Watch the namespaces of these Services, and no others."""
        scopes = _watch_scopes(sources)
        self.mirror.forget(self._followed - scopes)
        self._followed = scopes
        self.mirror.follow(scopes)

    def pods(self, source: ServicePort) -> Collection[Pod]:
        """Return the pods behind a port of a Service, as far as they are known."""
        slices = self._slices.get(Name(source.namespace, source.service), {})
        return _serving(slices.values(), self._port(source))

    def standing(self, source: ServicePort) -> tuple[float | None, str]:
        """Return (seconds since the pods were last known to be current, or None; fault or "")."""
        both = self.mirror.follow(_watch_scopes([source]))
        fault = next((each.fault for each in both if each.fault), "")
        times = [each.heard_at for each in both if each.heard_at is not None]
        if len(times) < len(both):
            return None, fault or "the API server has not answered yet"
        name = Name(source.namespace, source.service)
        fault = fault or fault_of_port(name, self.mirror.get(SERVICES, name), source.port)
        return max(0.0, time.time() - min(times)), fault

    async def fetch(self, source: ServicePort) -> Collection[Pod] | None:
        """Ask the API server for the pods now, as a watch may lag; None if it does not answer."""
        path = SLICES.path(source.namespace)
        query = {"labelSelector": f"{SERVICE_LABEL}={source.service}"}
        try:
            slices, _ = await self.mirror.api.list(path, query, SLICES.reduce)
        except ApiError:
            return None
        return _serving(slices, self._port(source))

    def _port(self, source: ServicePort) -> _Port | None:
        service = self.mirror.get(SERVICES, Name(source.namespace, source.service))
        return None if service is None else _port_of(service, source.port)


def fault_of_port(name: Name, service: Object | None, port: str) -> str:
    """Return why a port of a Service cannot lead to pods; empty if it can."""
    if service is None:
        return f"there is no Service {name}"
    if _port_of(service, port) is not None:
        return ""
    known = ", ".join(f"{each} {number}".strip() for each, number in service["ports"])
    return f"the Service {name} has no port {port}; it has: {known or 'none'}"


def _port_of(service: Object, port: str) -> _Port | None:
    targets = service.get("targets", {})
    ports = [(name, str(number), targets.get(str(number))) for name, number in service["ports"]]
    found = [(name, target) for name, number, target in ports if port in (name, number)]
    # ingress-nginx also accepts the port of the pods.
    found += [(name, target) for name, _, target in ports if port == str(target)]
    return next((_Port(name, to if isinstance(to, int) else None) for name, to in found), None)


def _serving(slices: Collection[Object], port: _Port | None) -> list[Pod]:
    """Return the pods that serve; one with addresses of both families is reached by IPv4."""
    if port is None:
        return []
    four = [each for each in slices if each["family"] == "IPv4"]  # FQDN is deprecated.
    six = [each for each in slices if each["family"] == "IPv6"]
    found = list(_in_slices(four, port, left_out=()))
    if six:
        # An endpoint without a name may be the second address of any other one.
        known = {"", *(endpoint["name"] for each in four for endpoint in each["endpoints"])}
        found += list(_in_slices(six, port, left_out=known if found else ()))
    return as_backends(
        staying=[pod for pod, is_terminating in found if not is_terminating],
        terminating=[pod for pod, is_terminating in found if is_terminating],
    )


def _in_slices(
    slices: Iterable[Object], port: _Port, *, left_out: Collection[str]
) -> Iterator[tuple[Pod, bool]]:
    """Yield each pod that serves, and whether it is terminating."""
    for each in slices:
        if number := port.number_in(each["ports"]):
            for endpoint in each["endpoints"]:
                name, ip = endpoint["name"], endpoint["ip"]
                if endpoint["serves"] and name not in left_out and _is_ip(ip):
                    yield Pod(name or ip.replace(":", "-"), ip, number), endpoint["is_ending"]


def _is_ip(text: str) -> bool:
    """Return whether `text` is an address; older API servers also accept `010.0.0.1`."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _watch_scopes(sources: Iterable[ServicePort]) -> set[WatchScope]:
    namespaces = {source.namespace for source in sources}
    return {(kind, namespace) for namespace in namespaces for kind in (SERVICES, SLICES)}
