"""The working state that the steps of `host.translate_host` share: Ingresses, paths and routes.

An Ingress that cannot be translated safely is rejected: it keeps its paths, but they answer 503.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import field
from functools import cached_property
from itertools import takewhile
from typing import Any, Final, NamedTuple

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.canaries import CanaryRules
from meshlb.kubernetes.translation.client_certificates import ClientCertificates
from meshlb.kubernetes.translation.config_map import ACME_CHALLENGE_PATH, ControllerConfig
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, IngressPath
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import (
    Finding,
    HashKeyReader,
    HostIngress,
    Options,
    RejectedError,
    TranslationContext,
)
from meshlb.kubernetes.translation.policy import Policy
from meshlb.kubernetes.translation.pools import one_variable_key, pool_options_of
from meshlb.kubernetes.translation.snippets import scope
from meshlb.kubernetes.translation.snippets.blocks import Snippet
from meshlb.kubernetes.translation.snippets.directives import LOCATION_SNIPPET, SERVER_SNIPPET
from meshlb.records import dataclass

REFUSE_WITH_503: Final = {"refuse": 503}
"""The action of a route for a path that cannot be served."""
ADDRESS_LIST_ANNOTATIONS: Final = (
    "allowlist-source-range",
    "whitelist-source-range",
    "denylist-source-range",
)
_ACCESS_RULE_ANNOTATIONS: Final = ("auth-type", "auth-url", *ADDRESS_LIST_ANNOTATIONS)


class RouteDraft(NamedTuple):
    """A route before validation, with the Ingress and the path that it comes from.

    Attributes:
        location: None if the route belongs to the whole host, and not to one location.
    """

    owner: Name
    path: str
    options: Options
    location: Location | None = None


@dataclass(slots=True)
class HostDraft:
    """The result of translating one host, before it is validated against the schema.

    Attributes:
        http_routes: the routes for clients without TLS, in order; they include those of aliases.
        https_routes: the routes for clients with TLS.
        has_tls: whether an entry in the `tls` of an Ingress applies to the host.
        passthrough_pool: the pool to which TLS is passed through; empty if the nodes terminate TLS.
        client_check: the TLS options for verifying client certificates; None if no Ingress has
            any in force.
        rejected: the reason for each Ingress that is rejected.
        findings: for each Ingress, the warnings about its parts that are not applied.
    """

    http_routes: list[RouteDraft] = field(default_factory=list)
    https_routes: list[RouteDraft] = field(default_factory=list)
    has_tls: bool = False
    passthrough_pool: str = ""
    client_check: Options | None = None
    rejected: dict[Name, Finding] = field(default_factory=dict)
    findings: dict[Name, list[Finding]] = field(default_factory=dict)


class IngressState:
    """The state of one Ingress while one of its hosts is translated.

    Attributes:
        manifest: the input, which is the part of the Ingress for this host.
        rejection: why the Ingress is rejected, so that its paths answer 503; None if it is not.
        policy: the redirects, address lists, limits, headers and login for each of its paths.
        login_service: the external service that authenticates its clients (`auth-url`), if any.
        snippets: the translations of its raw nginx snippets, by annotation name.
        inherited_affinity: the options for sticky sessions that it inherits from other Ingresses,
            by Service and port.
        tls_ports: those of its pairs of Service and port whose pods expect TLS, because the host
            has `ssl-passthrough` for them.
        has_unrouted_paths: whether it is rejected and some of its paths could not be given a route.
            The host then answers 503 to requests that match no route.
    """

    def __init__(
        self,
        ingress: HostIngress,
        annotations: Annotations,
        rejected: Finding | None,
        read_hash_key: HashKeyReader = one_variable_key,
    ) -> None:
        """Wrap `ingress`; `rejected` is the reason if it is already known to be faulty."""
        self.manifest = ingress
        self.name = ingress.name
        self.annotations = annotations
        self.rejection = rejected
        self.paths = list(locations.paths_in(ingress.spec))
        self.policy = Policy()
        self.login_service: LoginService | None = None
        self.snippets: dict[str, Snippet] = {}
        self.inherited_affinity: dict[tuple[str, str] | None, Options] = {}
        self.tls_ports: set[tuple[str, str] | None] = set()
        self.has_unrouted_paths = False
        self._read_hash_key = read_hash_key
        self._uses_regex = annotations.flag("use-regex")

    def rewrites_path(self, path_text: str) -> bool:
        """Return whether the Ingress has a `rewrite-target` that differs from the given path."""
        return self.annotations.text("rewrite-target") not in ("", path_text)

    def wants_regex(self, path_text: str) -> bool:
        """Return whether the Ingress asks for the given path to be a regular expression."""
        return self._uses_regex or self.rewrites_path(path_text)

    @cached_property
    def pool_options(self) -> Options:
        """The options for the pools of this Ingress; reading them may raise `RejectedError`."""
        return pool_options_of(self.annotations, self._read_hash_key)

    def pool_options_at(self, path: IngressPath) -> Options:
        """Return the options for the pool at one of its paths, with any inherited affinity."""
        service_port = service_port_of(path)
        tls: Options = {"tls": {"verify": False}} if service_port in self.tls_ports else {}
        return tls | self.pool_options | self.inherited_affinity.get(service_port, {})

    @cached_property
    def restricts_access(self) -> bool:
        """Whether ingress-nginx would refuse some clients at the paths of this Ingress."""
        return bool(
            any(map(self.annotations.text, _ACCESS_RULE_ANNOTATIONS))
            or scope.may_refuse(self.annotations.text(LOCATION_SNIPPET))
            or self.annotations.unenforceable_rule
            or self.login_service
        )

    @cached_property
    def guarded_requests(self) -> list[Options]:
        """The conditions of the requests that its `server-snippet` may refuse or hide."""
        return scope.guarded_requests(self.annotations.text(SERVER_SNIPPET))

    @property
    def restricts_host(self) -> bool:
        """Whether this Ingress may restrict access to the paths of the host's other Ingresses."""
        return bool(self.annotations.text("auth-tls-secret") or self.guarded_requests)


@dataclass(slots=True)
class Location:
    """One path of an Ingress with its backend, like a `location` block of nginx.

    Attributes:
        match: the route options that match the path; empty if it matches all paths.
        target: the route options that say what answers: a pool, a redirect or a refusal. It is
            empty if the whole Ingress redirects, or was rejected before the target was chosen.
        canary: if its Service has a canary, the canary's rules and the name of its pool.
        served_by: if the location only adds its owner's rules to some requests of another location,
            that location.
        guards: the overlapping locations whose refusals apply to this location's requests too, each
            with the conditions for the requests that are exempt.
    """

    owner: IngressState
    path: IngressPath
    match: Options
    target: Options = field(default_factory=dict)
    canary: tuple[CanaryRules, str] | None = None
    served_by: Location | None = None
    guards: list[tuple[Location, list[Options]]] = field(default_factory=list, compare=False)

    @property
    def service_key(self) -> object:
        """A key that identifies the location's backend: (namespace, (Service, port)).

        For a sticky pool, a named port is replaced by its number.
        """
        owner = self.owner
        service_port = service_port_of(self.path)
        with suppress(RejectedError):  # An Ingress that only redirects needs no valid pool.
            if service_port is not None and "sticky" in owner.pool_options_at(self.path):
                name, port = service_port
                port_number = port_spellings(owner.manifest.services.get(name, {}), port)[0]
                service_port = name, port_number
        return owner.name.namespace, service_port


@dataclass(slots=True)
class HostState:
    """The state of one host's translation.

    Attributes:
        name: the host name; empty for the catch-all host.
        context: creates pools and files for the caller, a running node or `meshlb import`.
        config: the settings in the controller's ConfigMap.
        draft: the result so far.
        ingresses: the host's Ingresses other than canaries, the oldest one first.
        canaries: the Ingresses with the annotation `canary`, which take a share of the traffic at
            the paths of the others.
        passthrough_owner: the Ingress whose Service gets the host's TLS connections
            (`ssl-passthrough`).
        has_regex_paths: whether all paths are regular expressions, because one Ingress asks for it.
        aliases: the host's further names, from the `server-alias` of the Ingress `alias_owner`.
        locations: the paths of all Ingresses, in the order in which nginx tries them.
        guard_entry_count: the size of the `guards` of all locations, for `GUARD_ENTRIES_MAX`.
        client_certificates: the requirements for client certificates; None if there are none.
    """

    name: str
    context: TranslationContext
    config: ControllerConfig
    draft: HostDraft = field(default_factory=HostDraft)
    ingresses: list[IngressState] = field(default_factory=list)
    canaries: list[IngressState] = field(default_factory=list)
    passthrough_owner: IngressState | None = None
    has_regex_paths: bool = False
    aliases: list[str] = field(default_factory=list)
    alias_owner: IngressState | None = None
    locations: list[Location] = field(default_factory=list)
    guard_entry_count: int = 0
    client_certificates: ClientCertificates | None = None

    def oldest_with_annotation(self, name: str) -> IngressState | None:
        """Return the oldest Ingress that has the host-wide annotation `name`, if any.

        Newer Ingresses with a different value get a warning.
        """
        annotated = [ingress for ingress in self.ingresses if ingress.annotations.has(name)]
        for newer in annotated[1:]:
            if newer.annotations.text(name) != annotated[0].annotations.text(name):
                advice = f"that of {annotated[0].name} applies to the host"
                newer.annotations.add_finding(Finding(name, advice))
        return annotated[0] if annotated else None

    def owners_of_lost_snippets(self) -> list[IngressState]:
        """Return the rejected Ingresses whose `server-snippet` nginx may have applied to the host.

        nginx applies the oldest snippet, and meshlb the oldest served one, which may be a copy.
        """
        owners = [ingress for ingress in self.ingresses if ingress.annotations.has(SERVER_SNIPPET)]
        rejected = [*takewhile(lambda ingress: ingress.rejection is not None, owners)]
        applied = "".join(
            each.annotations.text(SERVER_SNIPPET) for each in owners[len(rejected) :][:1]
        )
        return [
            each
            for each in rejected
            if each.annotations.text(SERVER_SNIPPET).strip() != applied.strip()
        ]

    def may_block(self, cause: IngressState, other: IngressState) -> bool:
        """Return False if `other` is older than the rejected `cause`, and in another namespace."""
        is_newer = self.ingresses.index(other) > self.ingresses.index(cause)
        return is_newer or other.name.namespace == cause.name.namespace

    def location_at(self, path: str) -> Location | None:
        """Return the location that gets the requests for `path`, if any."""
        return next(
            (other for other in self.locations if locations.matches(other.match, path)), None
        )

    def wants_https(self, owner: IngressState) -> bool:
        """Return whether an Ingress asks for a redirect from HTTP to HTTPS at this host."""
        return owner.policy.forces_https or (owner.policy.wants_https and self.draft.has_tls)

    def skips_login(self, location: Location, *, is_below: bool) -> bool:
        """Return whether the ConfigMap's `no-auth-locations` lists a start of a location's path.

        `is_below` asks about the requests below that path. Only for a plain `Prefix` such as `/api`
        does ingress-nginx give those their own block, `/api/`, which may be listed alone.
        """
        path = location.path
        has_own_block = path.kind == PREFIX and not location.owner.wants_regex(path.text)
        text = f"{path.text.removesuffix('/')}/" if is_below and has_own_block else path.text
        return text.startswith(self.config.get_list("no-auth-locations", ACME_CHALLENGE_PATH))

    def skips_https(self, location: Location) -> bool:
        """Return whether a location is below a path of the ConfigMap's `no-tls-redirect-locations`.

        If the ConfigMap lacks that key, only the path for ACME challenges is exempt.
        """
        path_text = location.path.text
        prefix = f"{path_text}/" if location.path.kind != EXACT else path_text
        return prefix.startswith(
            self.config.get_list("no-tls-redirect-locations", ACME_CHALLENGE_PATH)
        )


def service_port_of(path: IngressPath) -> tuple[str, str] | None:
    """Return the name and the port of the Service at `path`; None if it has another backend."""
    service: Mapping[str, Any] = path.backend.get("service", {})
    port = service.get("port", {})
    name = service.get("name")
    return (name, str(port.get("number") or port.get("name", ""))) if name else None


def port_spellings(service: Mapping[str, Any], port: str) -> list[str]:
    """Return all ways to refer to a Service's port: its number, its name and its `targetPort`.

    An example is ["80", "http", "8080"]. If the Service has no such port, return just `port`.
    """
    # `ports` has pairs of (name, number), and `targets` maps each number to its `targetPort`.
    ports = service.get("ports", ())
    target_ports = service.get("targets", {})
    number_by_spelling: dict[str, str] = {}
    for name, number in ports:
        number_by_spelling |= dict.fromkeys(filter(None, (str(number), name)), str(number))
    # A `targetPort` counts only if no port has the same number or name.
    for _, number in ports:
        if target_port := target_ports.get(str(number)):
            number_by_spelling.setdefault(str(target_port), str(number))

    spellings = [
        spelling
        for spelling, number in number_by_spelling.items()
        if number == number_by_spelling.get(port)
    ]
    return spellings or [port]


def services_in(spec: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (Service name, port) for each path of an Ingress, and for its `defaultBackend`."""
    default = IngressPath("/", locations.PREFIX, spec.get("defaultBackend", {}))
    return filter(None, map(service_port_of, (*locations.paths_in(spec), default)))
