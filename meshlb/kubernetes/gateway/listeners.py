"""Reads Gateways: which of their listeners are served, with which certificates, and where.

The Gateway that the setting `kubernetes.gateway` names is the shared one: it uses the listeners in
the node's configuration file, and so has the same address as the Ingress objects. Every other
Gateway gets a Service of its own, which forwards its ports to ports on meshlb's nodes.

An unsupported field is refused and not ignored, because it may be meant to keep clients out.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Final

from meshlb.config.schema import KubernetesSettings
from meshlb.config.schema.table import shorten_to_label
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.certificates import CANDIDATES_MAX, CertificateChecks
from meshlb.kubernetes.gateway.objects import (
    GROUP,
    ROUTE_KINDS,
    Fault,
    Gateway,
    GatewayListener,
    Lookup,
    ObjectId,
)
from meshlb.kubernetes.gateway.services import service_name
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles

GATEWAY_PORTS_MAX: Final = 8
"""The most ports that one Gateway may have; listeners on further ports are refused.

Each port costs sockets in all of a node's processes.
"""

_CERTIFICATE_CACHE_SIZE: Final = 4_096
_HOSTNAME: Final = re.compile(r"(?:\*\.)?[a-z0-9-]{1,63}(?:\.[a-z0-9-]{1,63}){0,126}")
_LISTENER_KEYS: Final = ("name", "port", "protocol", "hostname", "tls", "allowedRoutes")


def class_fault(manifest: Object) -> Fault | None:
    """Return why a GatewayClass of this controller is not accepted; None if it is."""
    if manifest["spec"].get("parametersRef"):
        return Fault("InvalidParameters", "remove `parametersRef` from the GatewayClass")
    return None


def gateways_of(
    namespace: str, lookup: Lookup, files: SecretFiles, settings: KubernetesSettings
) -> dict[Name, Gateway]:
    """Read the Gateways of a namespace whose class belongs to this controller.

    Args:
        lookup: reads objects, and records them, so that this is repeated if one changes.
        files: writes the certificates in Secrets to files.

    Raises:
        OSError: the file for a Secret cannot be written.
    """
    readers = []
    for name, manifest in lookup.all("Gateway", namespace).items():
        gateway_class = lookup.get(
            "GatewayClass", Name("", manifest["spec"].get("gatewayClassName", ""))
        )
        if (
            gateway_class
            and gateway_class["spec"].get("controllerName", "") == settings.gateway_controller
        ):
            reader = _GatewayReader(Name(namespace, name), manifest, lookup, files, settings)
            readers.append((reader, class_fault(gateway_class) or _gateway_fault(manifest["spec"])))

    gateways = {}
    # Each Gateway that needs an address of its own counts towards the namespace's quota.
    quota_left = settings.gateways_per_namespace
    for reader, fault in sorted(readers, key=lambda reader_and_fault: reader_and_fault[0].rank):
        address_fault = None
        if not reader.is_shared:
            quota_left -= 1
            address_fault = _own_address_fault(settings, is_within_quota=quota_left >= 0)
        gateways[reader.name] = reader.read(fault or address_fault)
    return gateways


class _GatewayReader:
    """Reads one Gateway.

    Attributes:
        is_shared: whether it is the Gateway named by `kubernetes.gateway`, which uses the
            listeners in the node's configuration file.
        rank: its position in the competition for `gateways_per_namespace`. Gateways that already
            have a Service come first, and then the oldest.
    """

    def __init__(
        self,
        name: Name,
        manifest: Object,
        lookup: Lookup,
        files: SecretFiles,
        settings: KubernetesSettings,
    ) -> None:
        self.name = name
        self._manifest = manifest
        self._lookup = lookup
        self._files = files
        self._settings = settings
        self.is_shared = str(name) == settings.gateway

        # Find the Service through which clients reach the Gateway. The shared Gateway uses a
        # configured Service itself; each other Gateway has a copy of `gateway_service`.
        configured = (self.is_shared and settings.status_service) or settings.gateway_service
        self._service_name = Name(*(configured or "/").split("/"))  # Empty if there is none.
        if configured and not self.is_shared:
            self._service_name = service_name(self._service_name, name, manifest["uid"])
        self._service = lookup.get("Service", self._service_name) if configured else None
        self.rank = self._service is None, manifest["created"], name

    def read(self, refusal: Fault | None) -> Gateway:
        """Return the Gateway, which serves nothing if there is a `refusal`."""
        raw_listeners = self._manifest["spec"].get("listeners") or ()
        listeners = [
            self._read_listener(raw, reads_secrets=refusal is None) for raw in raw_listeners
        ]
        listeners = self._enforce_port_limit(_refuse_conflicts(listeners))
        # `faults` has the conditions that are not met, so these are the accepted listeners.
        accepted = [listener for listener in listeners if "Accepted" not in listener.faults]
        if refusal is None and not accepted:
            refusal = Fault("ListenersNotValid", "no listener is accepted; see their conditions")
        if refusal is not None:
            not_programmed = Fault("Invalid", refusal.message)
            unserved = tuple(
                _with_faults(listener, Programmed=not_programmed) for listener in listeners
            )
            return Gateway(
                self._manifest, unserved, {"Accepted": refusal, "Programmed": not_programmed}
            )

        # The shared Gateway needs no target ports, as the configured listeners serve it.
        ports = {} if self.is_shared else self._target_ports(accepted)
        scoped = tuple(self._with_scope(listener, ports) for listener in listeners)
        addresses = self._addresses()
        fault = self._why_unreachable(ports, addresses)
        if all(listener.scope is None for listener in scoped):
            fault = Fault("Invalid", "no listener can be served; see their conditions")
        return Gateway(
            self._manifest, scoped, {"Programmed": fault} if fault else {}, addresses, ports
        )

    def _read_listener(self, raw: Object, *, reads_secrets: bool) -> GatewayListener:
        """Read one entry of `listeners`; with `reads_secrets`, also its certificates."""
        allowed_routes = raw.get("allowedRoutes") or {}
        protocol = raw.get("protocol")
        requested_kinds = [
            (entry.get("group", GROUP), entry.get("kind"))
            for entry in allowed_routes.get("kinds") or ()
        ]
        supported_kinds = ROUTE_KINDS if protocol in ("HTTP", "HTTPS") else ()
        listener = GatewayListener(
            name=raw.get("name", ""),
            port=raw.get("port", 0),
            has_tls=protocol == "HTTPS",
            hostname=raw.get("hostname") or "",
            route_kinds=tuple(
                kind
                for kind in supported_kinds
                if not requested_kinds or (GROUP, kind) in requested_kinds
            ),
            allowed_namespaces=allowed_routes.get("namespaces") or {},
        )

        if len(listener.route_kinds) < len(set(requested_kinds)):
            # Some requested kind is not supported.
            expected = "expected only HTTPRoute and GRPCRoute in `allowedRoutes.kinds`"
            listener = _with_faults(listener, ResolvedRefs=Fault("InvalidRouteKinds", expected))
        if fault := _listener_fault(raw, self._manifest["spec"]):
            return _with_faults(listener, Accepted=fault)
        if listener.has_tls and reads_secrets:
            references = (raw.get("tls") or {}).get("certificateRefs") or ()
            return self._with_certificates(listener, references)
        return listener

    def _with_certificates(
        self, listener: GatewayListener, references: Sequence[Object]
    ) -> GatewayListener:
        """Add the usable certificates, so that a faulty Secret affects only its own domains."""
        secret_by_file = {}
        faults = []
        if not 0 < len(references) <= CANDIDATES_MAX:
            expected = f"expected 1 to {CANDIDATES_MAX} Secrets in `tls.certificateRefs`"
            faults.append(
                Fault("InvalidCertificateRef", f"{expected}, but found {len(references)}")
            )

        for reference in references[:CANDIDATES_MAX]:
            secret = Name(
                reference.get("namespace") or self.name.namespace, reference.get("name", "")
            )
            file_or_fault = self._certificate_file(reference, secret)
            if isinstance(file_or_fault, Fault):
                faults.append(file_or_fault)
            else:
                secret_by_file[file_or_fault] = secret

        if faults:
            message = "; ".join(fault.message for fault in faults)
            listener = _with_faults(listener, ResolvedRefs=Fault(faults[0].reason, message))
        return replace(listener, certificates=secret_by_file)

    def _certificate_file(self, reference: Object, secret: Name) -> Path | Fault:
        """Return the file with a Secret's certificate and key, or why it cannot be used."""
        if reference.get("group") or reference.get("kind", "Secret") != "Secret":
            message = f"expected a Secret, but {secret} has another `kind` or `group`"
            return Fault("InvalidCertificateRef", message)
        if not self._lookup.permits_reference(
            ObjectId("Gateway", self.name), ObjectId("Secret", secret)
        ):
            message = f"the Secret {secret} needs a ReferenceGrant in its namespace"
            return Fault("RefNotPermitted", message)
        try:
            path = self._files.certificate_file(secret, self._lookup.get("Secret", secret))
        except ValueError as error:
            return Fault("InvalidCertificateRef", str(error))
        fault = _certificate_fault(path, secret)
        return Fault("InvalidCertificateRef", fault) if fault else path

    def _enforce_port_limit(self, listeners: Sequence[GatewayListener]) -> list[GatewayListener]:
        """Return `listeners`, with those beyond the limit on ports marked as refused."""
        accepted = [listener for listener in listeners if "Accepted" not in listener.faults]
        if self.is_shared:
            # The list is reversed so that the first port of each protocol wins.
            port_by_tls = {listener.has_tls: listener.port for listener in reversed(accepted)}
            ports = list(port_by_tls.values())
            limit = "one port for HTTP and one for HTTPS at the address of the Ingress objects"
        else:
            ports = list(dict.fromkeys(listener.port for listener in accepted))[:GATEWAY_PORTS_MAX]
            limit = f"{GATEWAY_PORTS_MAX} ports"
        fault = Fault("PortUnavailable", f"expected at most {limit}; use another Gateway")
        return [
            listener if listener.port in ports else _with_faults(listener, Accepted=fault)
            for listener in listeners
        ]

    def _target_ports(self, accepted: Sequence[GatewayListener]) -> dict[int, int | None]:
        """Map each listener's port to its `targetPort` in the Gateway's Service, or to None.

        A target port to which the Services of two Gateways lead is used for neither of them.
        """
        services = self._lookup.all("Service", self._service_name.namespace).values()
        # A trimmed Service has the key "gateway" if it was made for a Gateway. Its "targets" map
        # each of its ports, as a string, to the `targetPort`.
        use_counts = Counter(
            target
            for service in services
            if "gateway" in service
            for target in service["targets"].values()
        )
        targets = self._service["targets"] if self._service and "gateway" in self._service else {}
        exclusive_targets = {
            port: target
            for port, target in targets.items()
            if isinstance(target, int) and use_counts[target] == 1
        }
        return {listener.port: exclusive_targets.get(str(listener.port)) for listener in accepted}

    def _with_scope(
        self, listener: GatewayListener, ports: Mapping[int, int | None]
    ) -> GatewayListener:
        """Return a listener with its scope, or with the fault that keeps it from being served.

        The scope names the set of hosts that are served at the listener's port.
        """
        if "Accepted" in listener.faults or (listener.has_tls and not listener.certificates):
            fault = listener.faults.get("Accepted") or listener.faults["ResolvedRefs"]
            return _with_faults(listener, Programmed=Fault("Invalid", fault.message))
        if self.is_shared:
            return replace(listener, scope="")  # This is the scope of the configured listeners.
        listener = replace(
            listener,
            scope=shorten_to_label(f"{self.name.namespace}_{self.name.name}_{listener.port}"),
        )
        return (
            listener
            if ports[listener.port]
            else _with_faults(listener, Programmed=self._pending_fault)
        )

    @property
    def _pending_fault(self) -> Fault:
        """The fault while the Gateway's Service lacks a usable target port for a listener."""
        advice = "if this lasts, see `meshlb status`"
        return Fault("Pending", f"waiting for a port in the Service {self._service_name}; {advice}")

    def _addresses(self) -> tuple[str, ...]:
        """Return the addresses at which clients reach the Gateway, for its status."""
        if self.is_shared and (configured := self._settings.status_addresses):
            return tuple(sorted({str(as_ip(address) or address.lower()) for address in configured}))
        service = self._service or {}
        # While a load balancer has no address yet, the cluster IP is not reported in its place.
        fallback_ip = "" if service.get("has_load_balancer") else service.get("cluster_ip")
        return tuple(service.get("addresses") or filter(None, [fallback_ip]))

    def _why_unreachable(
        self, ports: Mapping[int, int | None], addresses: Sequence[str]
    ) -> Fault | None:
        if None in ports.values():
            return self._pending_fault
        if self._service_name.name and not addresses:
            return Fault(
                "AddressNotAssigned", f"the Service {self._service_name} has no address yet"
            )
        return None


def _own_address_fault(settings: KubernetesSettings, *, is_within_quota: bool) -> Fault | None:
    """Return why a Gateway cannot get a Service, and so an address, of its own; None if it can."""
    if settings.gateway_service is None:
        return Fault("Invalid", "a Gateway with its own address needs `kubernetes.gateway_service`")
    if not settings.gateways_per_namespace:
        advice = "raise `kubernetes.gateways_per_namespace`, or the chart's `gateway.perNamespace`"
        return Fault("Invalid", f"Gateways with their own addresses are switched off; {advice}")
    if is_within_quota:
        return None
    return Fault(
        "Invalid",
        f"expected at most {settings.gateways_per_namespace} Gateways in a namespace; remove one,"
        " or raise `kubernetes.gateways_per_namespace`",
    )


def _gateway_fault(spec: Object) -> Fault | None:
    """Return the fault for the first unsupported field in a Gateway's `spec`, or None."""
    if any(address.get("value") for address in spec.get("addresses") or ()):
        return _unsupported("UnsupportedAddress", "addresses")
    for key, value in (spec.get("infrastructure") or {}).items():
        if value:
            return _unsupported("InvalidParameters", f"infrastructure.{key}")

    # Any other field is refused, unless its value switches its feature off. `tls.frontend` is
    # left to `_listener_fault`, which refuses only the HTTPS listeners for it.
    fields = {**spec, **{f"tls.{key}": value for key, value in (spec.get("tls") or {}).items()}}
    known_fields = (
        "gatewayClassName",
        "listeners",
        "addresses",
        "infrastructure",
        "tls",
        "tls.frontend",
    )
    for key, value in fields.items():
        if (
            value
            and key not in known_fields
            and value not in ("None", {"namespaces": {"from": "None"}})
        ):
            return _unsupported("Invalid", key)
    return None


def _listener_fault(listener: Object, spec: Object) -> Fault | None:
    """Return why a listener of the Gateway with this `spec` is not accepted; None if it is."""
    protocol = listener.get("protocol")
    tls = listener.get("tls") or {}
    hostname = listener.get("hostname")
    if protocol not in ("HTTP", "HTTPS"):
        return Fault("UnsupportedProtocol", f"expected HTTP or HTTPS, but found {protocol}")
    if listener.get("port", 0) not in range(1, 65_536):
        return Fault("PortUnavailable", "expected a port from 1 to 65535")
    if hostname and not _HOSTNAME.fullmatch(hostname):
        return Fault("UnsupportedValue", f"expected a name in DNS, but found {hostname}")
    if tls and (protocol, tls.get("mode") or "Terminate") != ("HTTPS", "Terminate"):
        return Fault("UnsupportedValue", "expected `tls` only with HTTPS and the mode Terminate")

    unsupported = [key for key in listener if listener[key] and key not in _LISTENER_KEYS]
    unsupported += [
        f"tls.{key}" for key in tls if tls[key] and key not in ("mode", "certificateRefs")
    ]
    if protocol == "HTTPS" and (spec.get("tls") or {}).get("frontend"):
        # This field asks for client certificates, so ignoring it would let any client in.
        unsupported.append("spec.tls.frontend")
    return _unsupported("UnsupportedValue", unsupported[0]) if unsupported else None


def _unsupported(reason: str, key: str) -> Fault:
    return Fault(reason, f"meshlb does not support `{key}`; remove it")


def _refuse_conflicts(listeners: Sequence[GatewayListener]) -> list[GatewayListener]:
    """Refuse all listeners that clients could not tell apart, as the API allows no winner."""
    accepted = [listener for listener in listeners if "Accepted" not in listener.faults]
    port_protocols = {(listener.port, listener.has_tls) for listener in accepted}
    host_counts = Counter((listener.port, listener.hostname) for listener in accepted)

    def check_conflicts(listener: GatewayListener) -> GatewayListener:
        if (listener.port, not listener.has_tls) in port_protocols:
            fault = Fault("ProtocolConflict", f"port {listener.port} has both HTTP and HTTPS")
        elif host_counts[listener.port, listener.hostname] > 1:
            fault = Fault("HostnameConflict", f"port {listener.port} has this hostname twice")
        else:
            return listener
        return _with_faults(listener, Accepted=fault, Conflicted=fault)

    return [
        listener if "Accepted" in listener.faults else check_conflicts(listener)
        for listener in listeners
    ]


def _with_faults(listener: GatewayListener, **faults: Fault) -> GatewayListener:
    """Return `listener` with further faults, each passed under the type of its condition.

    A condition that already has a fault keeps it.
    """
    return replace(listener, faults={**faults, **listener.faults})


@lru_cache(_CERTIFICATE_CACHE_SIZE)
def _certificate_fault(path: Path, secret: Name) -> str:
    """Return why a certificate file is unusable; empty if it is usable.

    Caching the result is safe, because the file's name contains a hash of its content.
    """
    checks = CertificateChecks()
    checks.add(path, secret)
    faulty_secrets = list(checks.check(1))
    return checks.faults[path] if faulty_secrets else ""
