"""The working state that the steps of `host.translate_host` share: objects, paths and routes."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import field
from functools import cached_property
from typing import Any, Final, NamedTuple

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.canaries import Canary
from meshlb.kubernetes.translation.client_certificates import ClientCertificates
from meshlb.kubernetes.translation.config_map import CHALLENGES, ControllerConfig
from meshlb.kubernetes.translation.locations import EXACT, IngressPath
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import (
    Finding,
    HostIngress,
    Options,
    RejectedError,
    Surroundings,
    may_refuse,
)
from meshlb.kubernetes.translation.policy import Policy
from meshlb.kubernetes.translation.pools import pool_of
from meshlb.records import dataclass

CLOSED: Final = {"refuse": 503}
_ACCESS_RULES: Final = (
    *("auth-type", "auth-url"),
    *("allowlist-source-range", "whitelist-source-range", "denylist-source-range"),
)


class RouteDraft(NamedTuple):
    """The options of a route, and the object and the path that it comes from."""

    owner: Name
    path: str
    options: Options
    location: "Location | None" = None


@dataclass(slots=True)
class HostDraft:
    """The translation of one host, before the schema has read it.

    Attributes:
        plain: the routes for clients without TLS, in order; they include those of aliases.
        secure: the routes for clients with TLS.
        has_tls: an object asks for TLS.
        passthrough: the pool to which TLS is passed through; empty: it ends at the nodes.
        client_check: the options for its handshakes; None: no object has any.
        rejected: why objects are not served.
        findings: what is not served of each object.
    """

    plain: list[RouteDraft] = field(default_factory=list)
    secure: list[RouteDraft] = field(default_factory=list)
    has_tls: bool = False
    passthrough: str = ""
    client_check: Options | None = None
    rejected: dict[Name, Finding] = field(default_factory=dict)
    findings: dict[Name, list[Finding]] = field(default_factory=dict)


class HostObject:
    """An Ingress while it is translated.

    Attributes:
        snippets: the routes of its snippets, by annotation.
        inherited: the affinity that it gets from other objects, by Service and port.
        is_unplaced: it is rejected and some paths have no route, so unmatched requests get 503.
    """

    def __init__(
        self,
        ingress: HostIngress,
        asked: Annotations,
        rejected: Finding | None,
        *,
        is_reviewed: bool = False,
    ) -> None:
        """Wrap `ingress`; `rejected` is the reason if it is already known to be faulty."""
        self.ingress = ingress
        self.name = ingress.name
        self.annotations = asked
        self.rejected = rejected
        self.paths = list(locations.paths_in(ingress.spec))
        self.policy = Policy()
        self.service: LoginService | None = None
        self.snippets: dict[str, list[Options]] = {}
        self.inherited: dict[tuple[str, str] | None, Options] = {}
        self.is_unplaced = False
        self._is_reviewed = is_reviewed
        self._uses_regex = asked.flag("use-regex")

    def rewrites(self, text: str) -> bool:
        """Return whether the object rewrites the requests for a path."""
        return self.annotations.text("rewrite-target") not in ("", text)

    def wants_expression(self, text: str) -> bool:
        """Return whether the object asks for a path to be a regular expression."""
        return self._uses_regex or self.rewrites(text)

    @cached_property
    def pool(self) -> Options:
        """The options of its pools."""
        return pool_of(self.annotations, is_reviewed=self._is_reviewed)

    def pool_at(self, path: IngressPath) -> Options:
        """Return the options of the pool for one of its paths."""
        return self.pool | self.inherited.get(service_of(path), {})

    @cached_property
    def restricts_access(self) -> bool:
        """Whether ingress-nginx refuses some clients at its paths."""
        return bool(
            any(map(self.annotations.text, _ACCESS_RULES))
            or may_refuse(self.annotations.text("configuration-snippet"))
            or self.annotations.unenforced
            or self.service
        )

    @cached_property
    def restricts_host(self) -> bool:
        """Whether ingress-nginx applies a restriction of this object to the whole host."""
        text = self.annotations.text
        return bool(text("auth-tls-secret") or may_refuse(text("server-snippet")))


@dataclass(slots=True)
class Location:
    """A path, the options that match it, and those that say who answers.

    Attributes:
        canary: what a canary of its Service asks for, and that canary's pool.
    """

    owner: HostObject
    path: IngressPath
    match: Options
    target: Options = field(default_factory=dict)
    canary: tuple[Canary, str] | None = None

    @property
    def service(self) -> object:
        """(namespace, (Service, port)); for a sticky pool, a named port becomes its number."""
        owner = self.owner
        key = service_of(self.path)
        with suppress(RejectedError):  # An object that only redirects needs no valid pool.
            if key is not None and "sticky" in owner.pool_at(self.path):
                key = key[0], spellings_of(owner.ingress.services.get(key[0], {}), key[1])[0]
        return owner.name.namespace, key


@dataclass(slots=True)
class Host:
    """The state of one host's translation.

    Attributes:
        name: empty for any host.
        objects: those that are not canaries, the oldest one first.
        passed_to: the object whose Service gets all TLS.
        has_expressions: all paths are regular expressions.
        locations: in the order in which nginx tries them.
        certificates: what is demanded of its clients; None: no object asks for certificates.
    """

    name: str
    surroundings: Surroundings
    config: ControllerConfig
    draft: HostDraft = field(default_factory=HostDraft)
    objects: list[HostObject] = field(default_factory=list)
    canaries: list[HostObject] = field(default_factory=list)
    passed_to: HostObject | None = None
    has_expressions: bool = False
    aliases: list[str] = field(default_factory=list)
    aliased_by: HostObject | None = None
    locations: list[Location] = field(default_factory=list)
    certificates: ClientCertificates | None = None

    def first_with(self, name: str) -> HostObject | None:
        """Return the oldest object with an annotation for the whole host; others get a note."""
        having = [each for each in self.objects if each.annotations.has(name)]
        for each in having[1:]:
            if each.annotations.text(name) != having[0].annotations.text(name):
                each.annotations.add(Finding(name, f"that of {having[0].name} applies to the host"))
        return having[0] if having else None

    def wants_https(self, owner: HostObject) -> bool:
        """Return whether an object asks for a redirect from HTTP to HTTPS at this host."""
        return owner.policy.forces_https or (owner.policy.wants_https and self.draft.has_tls)

    def is_exempt(self, location: Location, key: str) -> bool:
        """Return whether a location is among the paths that the ConfigMap lists under `key`."""
        text = location.path.text
        below = f"{text}/" if location.path.kind != EXACT else text
        return below.startswith(self.config.listed(key, CHALLENGES))


def service_of(path: IngressPath) -> tuple[str, str] | None:
    """Return the name and the port of the Service at `path`; None if it has another backend."""
    service: Mapping[str, Any] = path.backend.get("service", {})
    port = service.get("port", {})
    name = service.get("name")
    return (name, str(port.get("number") or port.get("name", ""))) if name else None


def spellings_of(service: Mapping[str, Any], port: str) -> list[str]:
    """Return the number, name and `targetPort` of a port, such as ["80", "http", "8080"]."""
    ports = service.get("ports", ())
    targets = service.get("targets", {})
    numbers: dict[str, str] = {}
    for name, number in ports:
        numbers |= dict.fromkeys(filter(None, (str(number), name)), str(number))
    for _, number in ports:
        if target := targets.get(str(number)):
            numbers.setdefault(str(target), str(number))
    return [each for each, number in numbers.items() if number == numbers.get(port)] or [port]


def services_in(spec: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name and the port of the Service at each path of an object, and of its default."""
    default = IngressPath("/", locations.PREFIX, spec.get("defaultBackend", {}))
    return filter(None, map(service_of, (*locations.paths_in(spec), default)))
