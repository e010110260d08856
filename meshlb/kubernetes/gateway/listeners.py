"""Reads Gateways: which of their listeners are served, with which certificates, and where.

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
from meshlb.config.schema.table import shortened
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
"""The most ports of one Gateway, as each costs sockets in all processes. Further ones are
refused."""

_CHECKS_KEPT: Final = 4_096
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
    """Return the Gateways of a namespace that are for this controller.

    Raises:
        OSError: the file for a Secret cannot be written.
    """
    readers = []
    for name, manifest in lookup.all("Gateway", namespace).items():
        its_class = lookup.get(
            "GatewayClass", Name("", manifest["spec"].get("gatewayClassName", ""))
        )
        if its_class and its_class["spec"].get("controllerName", "") == settings.gateway_controller:
            reader = _GatewayReader(Name(namespace, name), manifest, lookup, files, settings)
            readers.append((reader, class_fault(its_class) or _gateway_fault(manifest["spec"])))
    found = {}
    room = settings.gateways_per_namespace
    for reader, fault in sorted(readers, key=lambda each: each[0].rank):
        room -= not reader.is_shared
        lack = None if reader.is_shared else _lack_of_address(settings, has_room=room >= 0)
        found[reader.name] = reader.read(fault or lack)
    return found


class _GatewayReader:
    """Reads one Gateway.

    Attributes:
        is_shared: it is `kubernetes.gateway`, which uses the listeners of the node's file.
        rank: its sort key for `gateways_per_namespace`: those with a Service first, then by age.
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
        front = (self.is_shared and settings.status_service) or settings.gateway_service
        self._front = Name(*(front or "/").split("/"))
        if front and not self.is_shared:
            self._front = service_name(self._front, name, manifest["uid"])
        self._service = lookup.get("Service", self._front) if front else None
        self.rank = self._service is None, manifest["created"], name

    def read(self, refusal: Fault | None) -> Gateway:
        """Return the Gateway, which serves nothing if there is a `refusal`."""
        listed = self._manifest["spec"].get("listeners") or ()
        listeners = [self._listener(each, reads_secrets=refusal is None) for each in listed]
        listeners = self._within_ports(_without_conflicts(listeners))
        accepted = [each for each in listeners if "Accepted" not in each.faults]
        if refusal is None and not accepted:
            refusal = Fault("ListenersNotValid", "no listener is accepted; see their conditions")
        if refusal is not None:
            idle = Fault("Invalid", refusal.message)
            unserved = tuple(_with_faults(each, Programmed=idle) for each in listeners)
            return Gateway(self._manifest, unserved, {"Accepted": refusal, "Programmed": idle})
        ports = {} if self.is_shared else self._ports(accepted)
        placed = tuple(self._placed(each, ports) for each in listeners)
        addresses = self._addresses()
        fault = self._why_unreachable(ports, addresses)
        if all(each.scope is None for each in placed):
            fault = Fault("Invalid", "no listener can be served; see their conditions")
        return Gateway(
            self._manifest, placed, {"Programmed": fault} if fault else {}, addresses, ports
        )

    def _listener(self, given: Object, *, reads_secrets: bool) -> GatewayListener:
        allowed = given.get("allowedRoutes") or {}
        protocol = given.get("protocol")
        asked = [(e.get("group", GROUP), e.get("kind")) for e in allowed.get("kinds") or ()]
        known = ROUTE_KINDS if protocol in ("HTTP", "HTTPS") else ()
        made = GatewayListener(
            name=given.get("name", ""),
            port=given.get("port", 0),
            has_tls=protocol == "HTTPS",
            hostname=given.get("hostname") or "",
            kinds=tuple(kind for kind in known if not asked or (GROUP, kind) in asked),
            namespaces=allowed.get("namespaces") or {},
        )
        if len(made.kinds) < len(set(asked)):
            expected = "expected only HTTPRoute and GRPCRoute in `allowedRoutes.kinds`"
            made = _with_faults(made, ResolvedRefs=Fault("InvalidRouteKinds", expected))
        if fault := _listener_fault(given, self._manifest["spec"]):
            return _with_faults(made, Accepted=fault)
        if made.has_tls and reads_secrets:
            references = (given.get("tls") or {}).get("certificateRefs") or ()
            return self._with_certificates(made, references)
        return made

    def _with_certificates(
        self, listener: GatewayListener, references: Sequence[Object]
    ) -> GatewayListener:
        """Add the usable certificates, so that a faulty Secret affects only its own domains."""
        found = {}
        faults = []
        if not 0 < len(references) <= CANDIDATES_MAX:
            expected = f"expected 1 to {CANDIDATES_MAX} Secrets in `tls.certificateRefs`"
            faults.append(
                Fault("InvalidCertificateRef", f"{expected}, but found {len(references)}")
            )
        for each in references[:CANDIDATES_MAX]:
            secret = Name(each.get("namespace") or self.name.namespace, each.get("name", ""))
            if isinstance(file := self._certificate(each, secret), Fault):
                faults.append(file)
            else:
                found[file] = secret
        if faults:
            message = "; ".join(each.message for each in faults)
            listener = _with_faults(listener, ResolvedRefs=Fault(faults[0].reason, message))
        return replace(listener, certificates=found)

    def _certificate(self, reference: Object, secret: Name) -> Path | Fault:
        if reference.get("group") or reference.get("kind", "Secret") != "Secret":
            message = f"expected a Secret, but {secret} has another `kind` or `group`"
            return Fault("InvalidCertificateRef", message)
        if not self._lookup.permits(ObjectId("Gateway", self.name), ObjectId("Secret", secret)):
            message = f"the Secret {secret} needs a ReferenceGrant in its namespace"
            return Fault("RefNotPermitted", message)
        try:
            path = self._files.certificate(secret, self._lookup.get("Secret", secret))
        except ValueError as error:
            return Fault("InvalidCertificateRef", str(error))
        fault = _certificate_fault(path, secret)
        return Fault("InvalidCertificateRef", fault) if fault else path

    def _within_ports(self, listeners: Sequence[GatewayListener]) -> list[GatewayListener]:
        """Return `listeners`, with those beyond the limit on ports marked as refused."""
        accepted = [each for each in listeners if "Accepted" not in each.faults]
        if self.is_shared:
            ports = list({each.has_tls: each.port for each in reversed(accepted)}.values())
            limit = "one port for HTTP and one for HTTPS at the address of the Ingress objects"
        else:
            ports = list(dict.fromkeys(each.port for each in accepted))[:GATEWAY_PORTS_MAX]
            limit = f"{GATEWAY_PORTS_MAX} ports"
        fault = Fault("PortUnavailable", f"expected at most {limit}; use another Gateway")
        return [e if e.port in ports else _with_faults(e, Accepted=fault) for e in listeners]

    def _ports(self, accepted: Sequence[GatewayListener]) -> dict[int, int | None]:
        """Return `Gateway.ports`. A port to which two Services lead is used for neither."""
        services = self._lookup.all("Service", self._front.namespace).values()
        uses = Counter(
            p for each in services if "gateway" in each for p in each["targets"].values()
        )
        targets = self._service["targets"] if self._service and "gateway" in self._service else {}
        own = {port: to for port, to in targets.items() if isinstance(to, int) and uses[to] == 1}
        return {each.port: own.get(str(each.port)) for each in accepted}

    def _placed(self, each: GatewayListener, ports: Mapping[int, int | None]) -> GatewayListener:
        """Return a listener with its scope, or with the reason why it has none."""
        if "Accepted" in each.faults or (each.has_tls and not each.certificates):
            fault = each.faults.get("Accepted") or each.faults["ResolvedRefs"]
            return _with_faults(each, Programmed=Fault("Invalid", fault.message))
        if self.is_shared:
            return replace(each, scope="")
        each = replace(each, scope=shortened(f"{self.name.namespace}_{self.name.name}_{each.port}"))
        return each if ports[each.port] else _with_faults(each, Programmed=self._pending)

    @property
    def _pending(self) -> Fault:
        advice = "if this lasts, see `meshlb status`"
        return Fault("Pending", f"waiting for a port in the Service {self._front}; {advice}")

    def _addresses(self) -> tuple[str, ...]:
        if self.is_shared and (given := self._settings.status_addresses):
            return tuple(sorted({str(as_ip(each) or each.lower()) for each in given}))
        service = self._service or {}
        inner = "" if service.get("has_load_balancer") else service.get("cluster_ip")
        return tuple(service.get("addresses") or filter(None, [inner]))

    def _why_unreachable(
        self, ports: Mapping[int, int | None], addresses: Sequence[str]
    ) -> Fault | None:
        if None in ports.values():
            return self._pending
        if self._front.name and not addresses:
            return Fault("AddressNotAssigned", f"the Service {self._front} has no address yet")
        return None


def _lack_of_address(settings: KubernetesSettings, *, has_room: bool) -> Fault | None:
    """Return why a Gateway cannot get a Service of its own."""
    if settings.gateway_service is None:
        return Fault("Invalid", "a Gateway with its own address needs `kubernetes.gateway_service`")
    if not settings.gateways_per_namespace:
        advice = "raise `kubernetes.gateways_per_namespace`, or the chart's `gateway.perNamespace`"
        return Fault("Invalid", f"Gateways with their own addresses are switched off; {advice}")
    if has_room:
        return None
    return Fault(
        "Invalid",
        f"expected at most {settings.gateways_per_namespace} Gateways in a namespace; remove one,"
        " or raise `kubernetes.gateways_per_namespace`",
    )


def _gateway_fault(spec: Object) -> Fault | None:
    if any(each.get("value") for each in spec.get("addresses") or ()):
        return _unsupported("UnsupportedAddress", "addresses")
    for key, value in (spec.get("infrastructure") or {}).items():
        if value:
            return _unsupported("InvalidParameters", f"infrastructure.{key}")
    rest = {**spec, **{f"tls.{key}": value for key, value in (spec.get("tls") or {}).items()}}
    known = "gatewayClassName", "listeners", "addresses", "infrastructure", "tls", "tls.frontend"
    for key, value in rest.items():
        if value and key not in known and value not in ("None", {"namespaces": {"from": "None"}}):
            return _unsupported("Invalid", key)
    return None


def _listener_fault(given: Object, spec: Object) -> Fault | None:
    protocol = given.get("protocol")
    tls = given.get("tls") or {}
    hostname = given.get("hostname")
    if protocol not in ("HTTP", "HTTPS"):
        return Fault("UnsupportedProtocol", f"expected HTTP or HTTPS, but found {protocol}")
    if given.get("port", 0) not in range(1, 65_536):
        return Fault("PortUnavailable", "expected a port from 1 to 65535")
    if hostname and not _HOSTNAME.fullmatch(hostname):
        return Fault("UnsupportedValue", f"expected a name in DNS, but found {hostname}")
    if tls and (protocol, tls.get("mode") or "Terminate") != ("HTTPS", "Terminate"):
        return Fault("UnsupportedValue", "expected `tls` only with HTTPS and the mode Terminate")
    lacking = [key for key in given if given[key] and key not in _LISTENER_KEYS]
    lacking += [f"tls.{key}" for key in tls if tls[key] and key not in ("mode", "certificateRefs")]
    if protocol == "HTTPS" and (spec.get("tls") or {}).get("frontend"):
        lacking.append("spec.tls.frontend")
    return _unsupported("UnsupportedValue", lacking[0]) if lacking else None


def _unsupported(reason: str, key: str) -> Fault:
    return Fault(reason, f"meshlb does not support `{key}`; remove it")


def _without_conflicts(listeners: Sequence[GatewayListener]) -> list[GatewayListener]:
    """Refuse all listeners that clients could not tell apart, as the API allows no winner."""
    accepted = [each for each in listeners if "Accepted" not in each.faults]
    protocols = {(each.port, each.has_tls) for each in accepted}
    hosts = Counter((each.port, each.hostname) for each in accepted)

    def checked(each: GatewayListener) -> GatewayListener:
        if (each.port, not each.has_tls) in protocols:
            fault = Fault("ProtocolConflict", f"port {each.port} has both HTTP and HTTPS")
        elif hosts[each.port, each.hostname] > 1:
            fault = Fault("HostnameConflict", f"port {each.port} has this hostname twice")
        else:
            return each
        return _with_faults(each, Accepted=fault, Conflicted=fault)

    return [each if "Accepted" in each.faults else checked(each) for each in listeners]


def _with_faults(listener: GatewayListener, **faults: Fault) -> GatewayListener:
    """Return `listener` with further faults; each condition keeps its first one."""
    return replace(listener, faults={**faults, **listener.faults})


@lru_cache(_CHECKS_KEPT)
def _certificate_fault(path: Path, secret: Name) -> str:
    """Return why a file is unusable, or "". Caching is safe: its name has a hash of its content."""
    checks = CertificateChecks()
    checks.add(path, secret)
    return checks.faults[path] if list(checks.check(1)) else ""
