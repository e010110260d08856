"""Finds the pods of Kubernetes Services in their EndpointSlices, for pools that discover backends.

This maps a Service's port to the ports of its pods; `terminating_pods` decides which pods get
sessions. It implements `meshlb.upstream.discovery.pod_source.PodSource`.

A pod is reached by IPv4, or by IPv6 if it has only that. If an EndpointSlice has no port with the
name of the Service's port, the number in `targetPort` applies.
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

    def pod_port_in(self, ports: Mapping[str, int | None]) -> int | None:
        """Return the port number of the pods, given an EndpointSlice's `ports` by name.

        A slice that was written by hand may name the port differently than the Service does.
        """
        if number := ports.get(self.name):
            return number
        if self.name or self.target in ports.values():
            return self.target
        # The Service's port has no name, and the slice lacks its target: use the slice's lowest
        # port.
        return min(filter(None, ports.values()), default=self.target)


class ServicePods:
    """The pods of all Services in the namespaces that pools refer to."""

    def __init__(self, mirror: Mirror) -> None:
        """Subscribe to `mirror`, the node's cache of objects; it must not watch anything yet."""
        self.mirror = mirror
        self._followed: set[WatchScope] = set()
        """The (kind, namespace) pairs that this class has asked the mirror to watch."""
        self._slices: dict[Name, dict[str, Object]] = {}
        """The EndpointSlices of each Service, by their names."""
        self._changed_services: set[tuple[str, str]] = set()
        """The (namespace, name) of the Services that have changed since `changed` last returned."""
        self._has_changed = trio.Event()
        mirror.listeners.append(self._on_object_changed)

    def _on_object_changed(
        self, kind: Kind, name: Name, old: Object | None, new: Object | None
    ) -> None:
        if kind is SERVICES:
            self._changed_services.add(name)
        elif kind is SLICES:
            if old is not None:
                service = Name(name.namespace, old["service"])
                self._changed_services.add(service)
                self._slices.setdefault(service, {}).pop(name.name, None)
                if not self._slices[service]:
                    del self._slices[service]
            if new is not None:
                service = Name(name.namespace, new["service"])
                self._changed_services.add(service)
                self._slices.setdefault(service, {})[name.name] = new
        if self._changed_services:
            self._has_changed.set()

    async def changed(self) -> Collection[tuple[str, str]]:
        """Wait for a change, and return the Services whose pods may differ since the last call."""
        await self._has_changed.wait()
        changed = self._changed_services
        self._changed_services = set()
        self._has_changed = trio.Event()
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
        return _backend_pods(slices.values(), self._find_port(source))

    def age_and_fault(self, source: ServicePort) -> tuple[float | None, str]:
        """Return (the age of a Service's pod list in seconds, an error message).

        The age counts from when the list was last known to be current, and is None if the pods were
        never listed. The message is empty if all is well.
        """
        # The pods depend on two collections: the Services and the EndpointSlices.
        collections = self.mirror.follow(_watch_scopes([source]))
        fault = next((collection.fault for collection in collections if collection.fault), "")
        synced_times = [
            collection.synced_at for collection in collections if collection.synced_at is not None
        ]
        if len(synced_times) < len(collections):
            return None, fault or "the API server has not answered yet"
        name = Name(source.namespace, source.service)
        fault = fault or fault_of_port(name, self.mirror.get(SERVICES, name), source.port)
        return max(0.0, time.time() - min(synced_times)), fault

    async def fetch(self, source: ServicePort) -> Collection[Pod] | None:
        """Ask the API server for the pods now, as a watch may lag; None if it does not answer."""
        path = SLICES.path(source.namespace)
        query = {"labelSelector": f"{SERVICE_LABEL}={source.service}"}
        try:
            slices, _ = await self.mirror.api.list(path, query, SLICES.trim)
        except ApiError:
            return None
        return _backend_pods(slices, self._find_port(source))

    def _find_port(self, source: ServicePort) -> _Port | None:
        service = self.mirror.get(SERVICES, Name(source.namespace, source.service))
        return None if service is None else _port_of(service, source.port)


def fault_of_port(name: Name, service: Object | None, port: str) -> str:
    """Return why a port of a Service cannot lead to pods; empty if it can."""
    if service is None:
        return f"there is no Service {name}"
    if _port_of(service, port) is not None:
        return ""
    ports_text = ", ".join(
        f"{port_name} {number}".strip() for port_name, number in service["ports"]
    )
    return f"the Service {name} has no port {port}; it has: {ports_text or 'none'}"


def _port_of(service: Object, port: str) -> _Port | None:
    """Return the port of a Service that has the name or number `port`; None if it has none."""
    targets = service.get("targets", {})
    ports = [(name, str(number), targets.get(str(number))) for name, number in service["ports"]]
    matches = [(name, target) for name, number, target in ports if port in (name, number)]
    # Like ingress-nginx, also accept the port's `targetPort`.
    matches += [(name, target) for name, _, target in ports if port == str(target)]
    return next(
        (_Port(name, target if isinstance(target, int) else None) for name, target in matches), None
    )


def _backend_pods(slices: Collection[Object], port: _Port | None) -> list[Pod]:
    """Return the pods that are backends; a dual-stack pod is reached by IPv4."""
    if port is None:
        return []

    # The third address type, FQDN, is deprecated.
    ipv4_slices = [
        endpoint_slice for endpoint_slice in slices if endpoint_slice["family"] == "IPv4"
    ]
    ipv6_slices = [
        endpoint_slice for endpoint_slice in slices if endpoint_slice["family"] == "IPv6"
    ]
    found = list(_pods_in_slices(ipv4_slices, port, skipped_names=()))
    if ipv6_slices:
        # Skip the pods that have an IPv4 address too. An endpoint without a name ("") may be the
        # second address of any of them.
        ipv4_names = {
            "",
            *(
                endpoint["name"]
                for endpoint_slice in ipv4_slices
                for endpoint in endpoint_slice["endpoints"]
            ),
        }
        found += list(_pods_in_slices(ipv6_slices, port, skipped_names=ipv4_names if found else ()))
    # Terminating pods keep their sessions, but get new ones only if there is no other pod.
    return as_backends(
        staying=[pod for pod, is_terminating in found if not is_terminating],
        terminating=[pod for pod, is_terminating in found if is_terminating],
    )


def _pods_in_slices(
    slices: Iterable[Object], port: _Port, *, skipped_names: Collection[str]
) -> Iterator[tuple[Pod, bool]]:
    """Yield (pod, whether it is terminating) for each endpoint that is a backend."""
    for endpoint_slice in slices:
        if number := port.pod_port_in(endpoint_slice["ports"]):
            for endpoint in endpoint_slice["endpoints"]:
                name = endpoint["name"]
                ip = endpoint["ip"]
                if endpoint["serves"] and name not in skipped_names and _is_ip(ip):
                    yield Pod(name or ip.replace(":", "-"), ip, number), endpoint["is_ending"]


def _is_ip(text: str) -> bool:
    """Return whether `text` is a valid IP address; older API servers let `010.0.0.1` through."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _watch_scopes(sources: Iterable[ServicePort]) -> set[WatchScope]:
    """Return the (kind, namespace) pairs that must be watched to know these Services' pods."""
    namespaces = {source.namespace for source in sources}
    return {(kind, namespace) for namespace in namespaces for kind in (SERVICES, SLICES)}
