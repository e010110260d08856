"""Turns the Ingress objects of one host into the settings of routes and pools, for a node.

The package `translation` converts Ingress objects, both for `meshlb import` and for nodes. A node
applies the result without review, and cannot trust an Ingress's author, so this module adds rules:

- The schema validates every value, and an object with an invalid one is rejected.
- An object cannot refer to the node's own resources: its files, admin API or loopback addresses.
- A pool is named after its Service, so that no other object can move its sessions.

`split_by_host` splits an Ingress into parts, one `HostIngress` for each host.
`HostTranslator.translate` takes all parts of one host and calls `translate_host`, which gets pools
and the files of Secrets from `_NodeSurroundings`. This module must not know other hosts, nor where
objects come from.

An alias is a further name of a host, from the annotation `server-alias`. A draft has the options of
a route or a host before the schema has validated them.

Several objects may share a pool. `add_pool` merges the settings that they request, and
`overridden_settings` describes those that an older object has overridden.
"""

import base64
import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from pydantic import ValidationError

from meshlb.config.schema import PoolSettings, RouteSettings
from meshlb.config.schema.pool import RemotePoolSettings
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.config.values.kinds import ServicePort
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pool_names import (
    RELATED_MAX,
    pool_name_of,
    related_of,
    related_pool_names,
    with_related,
)
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.annotations import PREFIXES, SHARED_KEY, TABLE
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import HostDraft, RouteDraft, port_spellings, services_in
from meshlb.kubernetes.translation.host import translate_host
from meshlb.kubernetes.translation.locations import IngressPath
from meshlb.kubernetes.translation.objects import (
    HAS_OTHER_TLS,
    SERVICE_UPSTREAM,
    Finding,
    HashKey,
    HostIngress,
    Options,
    RejectedError,
    external_backends,
)
from meshlb.kubernetes.translation.pools import DEFAULT_STREAM_TIMEOUT_S, one_variable_key
from meshlb.kubernetes.translation.routes import TO_HTTPS
from meshlb.model import PoolName, StickyBy, UnixAddress
from meshlb.net.dns.host_names import is_loopback
from meshlb.records import dataclass
lazy from meshlb.config.certificates.loading import names_in

__all__ = [
    "HostIngress",
    "HostRoutes",
    "HostTranslator",
    "IngressEntry",
    "add_pool",
    "overridden_settings",
    "split_by_host",
]

ANNOTATIONS_MAX: Final = 256
"""The most annotations for Ingress controllers in one object; ingress-nginx has half as many."""

ANNOTATION_CHARACTERS_MAX: Final = 2 << 20
"""The most characters in an object's annotations, counted again for each of its hosts.

The API server accepts 256 KiB in one object. An object that exceeds this limit or `ANNOTATIONS_MAX`
is rejected.
"""

CERTIFICATES_MAX: Final = 32
"""The most Secrets of one object among which the certificate of a host is chosen."""


class IngressEntry(NamedTuple):
    """A route made from an Ingress, with what is needed to order it among a host's HTTPRoutes.

    Attributes:
        owner: the name of the Ingress.
        match: the route options that match its path, such as `path` and `exact`.
        path: the Ingress path that it was made from; None if the route is for the whole host, or
            redirects to HTTPS.
        is_restricted: whether it may refuse clients, as by an access rule or a rate limit.
    """

    owner: Name
    settings: RouteSettings
    match: Options
    path: IngressPath | None = None
    is_restricted: bool = True


def _entry_of(draft: RouteDraft, route: RouteSettings) -> IngressEntry:
    """Return the `IngressEntry` for `route`, the validated form of `draft`."""
    if (location := draft.location) is None:
        # The route does not come from a path of the Ingress.
        match: Options = {
            key: draft.options[key] for key in ("path", "exact") if key in draft.options
        }
        return IngressEntry(draft.owner, route, match, is_restricted=not route.redirect)
    owner = location.owner  # The Ingress with this path, and its parsed annotations.
    path = None if route.redirect == TO_HTTPS else location.path
    is_restricted = bool(
        owner.restricts_access
        or location.guards
        or owner.rejection
        or "limit" in owner.policy.options
    )
    return IngressEntry(draft.owner, route, location.match, path, is_restricted)


@dataclass(slots=True)
class HostRoutes:
    """The routes and pools that result from the Ingress objects of one host.

    Attributes:
        plain: the routes for clients without TLS, in order; they may include aliases of the host.
        secure: the routes for clients with TLS.
        entries: (the plain routes, the secure routes), without those of aliases.
        pool_requests: for each of `pools`, the objects that use it, with the settings that each
            asks for.
        passthrough: the pool to which TLS is passed through; None if the nodes terminate TLS.
        client_check: the host's own requirements for client certificates, if any.
        rejected: for each Ingress that is not served, the reason.
        notes: for each other Ingress, warnings about its settings that have no effect.
    """

    plain: Sequence[RouteSettings] = ()
    secure: Sequence[RouteSettings] = ()
    entries: Sequence[Sequence[IngressEntry]] = ((), ())
    pools: dict[PoolName, PoolSettings] = field(default_factory=dict)
    pool_requests: dict[PoolName, list[tuple[Name, PoolSettings]]] = field(default_factory=dict)
    passthrough: PoolName | None = None
    client_check: ClientCheckSettings | None = None
    rejected: dict[Name, str] = field(default_factory=dict)
    notes: dict[Name, list[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HostTranslator:
    """Translates the Ingress objects of one host at a time. Its methods block.

    Attributes:
        files: writes Secrets to files.
        allows_snippets: whether annotations may contain directives of nginx.
        own_ports: the ports of the admin API and for Redis clients, at which the node trusts
            clients on its own machine. A backend that an object names by address or DNS name must
            not have one of them.
        config: the controller's ConfigMap.
        is_in_cluster: whether the node can reach the cluster IPs of Services.
        config_file_pools: the pools in the node's configuration file, which replace generated pools
            of the same names.
    """

    files: SecretFiles
    allows_snippets: bool = False
    own_ports: Collection[int] = ()
    config: ControllerConfig = field(default_factory=ControllerConfig)
    is_in_cluster: bool = True
    config_file_pools: frozenset[PoolName] = frozenset()

    def translate(self, host: str, objects: Sequence[HostIngress]) -> HostRoutes:
        """Return the routes of a host, from its objects with the oldest one first.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        faulty: dict[Name, Finding] = {}
        # Translate again, with the faulty objects rejected, until the schema finds no new one.
        while True:
            surroundings = _NodeSurroundings(self)
            faulty_count = len(faulty)
            draft = translate_host(host, objects, surroundings, self.config, faulty)
            tables = _validated_routes(draft, faulty)  # (HTTP routes, HTTPS routes)
            if len(faulty) == faulty_count:
                break

        host_routes = HostRoutes(
            [entry.settings for entry in tables[0]],
            [entry.settings for entry in tables[1]],
            [[entry for entry in table if (entry.settings.host or "") == host] for table in tables],
        )
        host_routes.passthrough = (
            PoolName(draft.passthrough_pool) if draft.passthrough_pool else None
        )
        if draft.client_check:
            host_routes.client_check = ClientCheckSettings.model_validate(draft.client_check)

        # Keep only the pools that the final routes use.
        routes = (*host_routes.secure, *host_routes.plain)
        used_pools = {host_routes.passthrough, *(name for route in routes for name in route.pools)}
        used_pools.update(route.auth.pool for route in routes if route.auth is not None)
        for ingress, name, pool in surroundings.pools:
            if name in used_pools and ingress not in draft.rejected:
                add_pool(host_routes.pools, name, pool)
                host_routes.pool_requests.setdefault(name, []).append((ingress, pool))

        # Pools with different cookies for one Service port honour each other's cookies.
        for cookies in surroundings.cookies.values():
            for name in cookies.keys() & host_routes.pools.keys():
                host_routes.pools[name] = with_related(
                    host_routes.pools[name], islice(cookies.items(), RELATED_MAX)
                )

        host_routes.rejected = {name: str(finding) for name, finding in draft.rejected.items()}
        for ingress, findings in draft.findings.items():
            if findings and ingress not in host_routes.rejected:
                host_routes.notes[ingress] = list(map(str, findings))
        return host_routes

    def service_pool(
        self, service: Name, service_object: Object, port: str, options: Options
    ) -> tuple[PoolName, PoolSettings]:
        """Return (name, settings) of the pool for a port of a Service, also for Gateway API routes.

        Args:
            service_object: the trimmed Service; empty if it does not exist.

        Raises:
            RejectedError: the schema refuses an option, or the Service leads to the node itself.
        """
        return _NodeSurroundings(self).pool_for(service, service_object, port, options)


class _NodeSurroundings:
    """The callbacks by which `translate_host` gets pools for Services, and files for Secrets.

    It implements the protocol `TranslationContext` for one translation of one host, and records the
    pools that were requested.

    Attributes:
        pools: (Ingress, pool name, settings) for each pool that was requested.
        cookies: maps (Service, port number) to {pool name: the name of its affinity cookie}.
    """

    is_import = False
    """False, as no operator reads the warnings before the routes are used."""

    def __init__(self, translator: HostTranslator) -> None:
        self._files = translator.files
        self._own_ports = translator.own_ports
        self.allows_snippets = translator.allows_snippets
        self.is_in_cluster = translator.is_in_cluster
        self._file_pools = translator.config_file_pools
        self.pools: list[tuple[Name, PoolName, PoolSettings]] = []
        self.cookies: dict[tuple[Name, str], dict[PoolName, str]] = {}

    def read_hash_key(self, text: str) -> HashKey | None:
        """Convert the value of `upstream-hash-by`, which may be only one variable."""
        return one_variable_key(text)

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        return self._files.htpasswd_file(*_secret_in_own_namespace(ingress, secret), is_map=is_map)

    def client_ca_options(self, ingress: HostIngress, secret: str) -> Options:
        return self._files.client_ca_files(*_secret_in_own_namespace(ingress, secret))

    def add_service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        service_name = Name(ingress.name.namespace, service)
        service_object = ingress.services.get(service, {})
        name, settings = self.pool_for(service_name, service_object, port, pool)
        self.pools.append((ingress.name, name, settings))
        if settings.sticky and (rule := settings.sticky[0]).by is StickyBy.COOKIE:
            port_number = port_spellings(service_object, port)[0]
            self.cookies.setdefault((service_name, port_number), {})[name] = rule.key_name
        return name

    def is_pool_overridden(
        self, ingress: HostIngress, service: str, port: str, pool: Options
    ) -> bool:
        """Return whether the configuration file has a pool that replaces this Service's pool."""
        if not self._file_pools:
            return False
        service_name = Name(ingress.name.namespace, service)
        service_object = ingress.services.get(service, {})
        try:
            return self.pool_for(service_name, service_object, port, pool)[0] in self._file_pools
        except RejectedError:  # `add_service_pool` raises it again.
            return False

    def pool_for(
        self, service_name: Name, service_object: Object, port: str, options: Options
    ) -> tuple[PoolName, PoolSettings]:
        """Return (name, settings) of the pool for a Service; see `HostTranslator.service_pool`.

        Its backends depend on the Service:

        - ExternalName with an IP address: that address.
        - ExternalName with a host name: discovered by DNS.
        - With `service-upstream`, on a node inside Kubernetes: the cluster IP.
        - Otherwise: the pods, discovered through the API server.
        """
        source = f"k8s:{service_name}:{port}"
        service = service_name.name
        pool = dict(options)
        # `service-upstream` is not an option of pools, so it is removed before the validation.
        wants_cluster_ip = pool.pop(SERVICE_UPSTREAM, False) and self.is_in_cluster
        # `port` may be the name of a port; look up its number.
        number = next(
            (
                str(port_number)
                for port_name, port_number in service_object.get("ports", ())
                if port_name == port
            ),
            port,
        )

        if service_object.get("external"):  # This is the Service's `externalName`.
            if not number.isdecimal():
                raise RejectedError(f"service {service}", "has no port of this name", port)
            # A `targetPort` that is a number takes precedence.
            target_port = str(service_object.get("targets", {}).get(number))
            number = target_port if target_port.isdecimal() and int(target_port) else number
            if backends := external_backends(service_object["external"], number):
                settings = _validated_pool({**pool, "backend": backends})
                return self._pool_name(settings), settings
            source = f"dns:{service_object['external'].rstrip('.')}:{number}"

        settings = _validated_pool({**pool, "discover": source})
        # The name is the same with and without `service-upstream`.
        name = self._pool_name(settings)
        # For a Service without a cluster IP, ingress-nginx falls back to the pods too.
        if wants_cluster_ip and (ip := service_object.get("cluster_ip")) and number.isdecimal():
            address = f"[{ip}]:{number}" if ":" in ip else f"{ip}:{number}"
            settings = _validated_pool({**pool, "backend": [{"name": service, "address": address}]})
        if settings.sticky and isinstance(settings.discover, ServicePort):
            # Sessions survive if an Ingress switches between the port's name and its number.
            related = related_pool_names(
                service_name, port_spellings(service_object, port), settings
            )
            # A pool sends the sessions of its related pools to the same pods as they do.
            return name, with_related(settings, related)
        return name, settings

    def add_static_pool(self, ingress: HostIngress, pool: Options) -> str:
        """Record a pool that names its own backends instead of a Service; return its name."""
        settings = _validated_pool(pool)
        name = self._pool_name(settings)
        self.pools.append((ingress.name, name, settings))
        return name

    def _pool_name(self, pool: RemotePoolSettings) -> PoolName:
        """Name a pool after its Service, or else after its addresses, which must not be local."""
        source = pool.discover
        if isinstance(source, ServicePort):
            words = [source.namespace, source.service, source.port]
        else:
            self._reject_if_local(pool)
            identity = str(source or [str(backend.address) for backend in pool.backends])
            identity = " ".join([identity, *(pool.tls.alt_names if pool.tls else ())])
            digest = hashlib.blake2b(f"{identity} {pool.tls!r}".encode(), digest_size=6).hexdigest()
            # The first word is the namespace, which is empty: all namespaces share such a pool.
            words = ["", source.name if source else pool.backends[0].address.host, digest]
        return pool_name_of(words, pool)

    def _reject_if_local(self, pool: PoolSettings) -> None:
        """Raise `RejectedError` if a pool leads to the node's loopback, or to one of its own ports.

        Host names are not resolved here, so they may still turn out to lead to the node.
        """
        source = pool.discover
        addresses = [backend.address for backend in pool.backends]
        assert not isinstance(source, ServicePort)
        subject = str(source or addresses[0])
        hosts = [source.name] if source else [address.host for address in addresses]
        if any(isinstance(address, UnixAddress) for address in addresses) or any(
            is_loopback(host) or f".{host.lower().rstrip('.')}".endswith(".localhost")
            for host in hosts
        ):
            advice = "leads to the node's loopback; name a Service or another machine"
            raise RejectedError(subject, advice)

        ports = [source.port] if source else [address.port for address in addresses]
        if any(port in self._own_ports for port in ports):
            advice = (
                "expected a port, and not one that the nodes use for operators or Redis clients"
            )
            raise RejectedError(subject, advice)


def _validated_pool(options: Options) -> RemotePoolSettings:
    try:
        return RemotePoolSettings.model_validate(options)
    except ValidationError as error:
        raise RejectedError(*_finding_fields(error)) from None


def _secret_in_own_namespace(ingress: HostIngress, secret: str) -> tuple[Name, Object | None]:
    """Return (name, object or None) for the Secret that an annotation names as `[NAMESPACE/]NAME`.

    Raise `ValueError` if it is in another namespace than the Ingress.
    """
    namespace = ingress.name.namespace
    named_namespace, _, name = secret.rpartition("/")
    if named_namespace not in ("", namespace):
        raise ValueError(
            f"expected a Secret in the namespace {namespace}, and found {secret}; copy it"
        )
    return Name(namespace, name), ingress.secrets.get(name)


def _validated_routes(
    draft: HostDraft, faulty: dict[Name, Finding]
) -> tuple[list[IngressEntry], list[IngressEntry]]:
    """Return the (HTTP, HTTPS) routes; add objects whose values the schema refuses to `faulty`."""
    # HTTP routes often share their `options` object with an HTTPS route, so validate it only once.
    # A dict is not hashable; its `id` is a safe key because `draft` keeps it alive.
    validated_secure = {
        id(route_draft.options): _route_of(route_draft.options)
        for route_draft in draft.https_routes
    }
    tables: tuple[list[IngressEntry], list[IngressEntry]] = [], []
    for routes, drafts in zip(tables, (draft.http_routes, draft.https_routes), strict=True):
        for route_draft in drafts:
            route = validated_secure.get(id(route_draft.options)) or _route_of(route_draft.options)
            if isinstance(route, Finding):
                faulty.setdefault(route_draft.owner, route)
            else:
                routes.append(_entry_of(route_draft, route))
    return tables


def _route_of(options: Options) -> RouteSettings | Finding:
    """Return the validated route, or a `Finding` that says which value the schema refuses."""
    try:
        return RouteSettings.model_validate(options)
    except ValidationError as error:
        return Finding(*_finding_fields(error))


def _finding_fields(error: ValidationError) -> tuple[str, str, str]:
    """Return the subject, the advice and the value of a `Finding` for a refused value."""
    first = error.errors(include_url=False)[0]
    advice = f"meshlb does not accept this value: {first['msg'].removeprefix('Value error, ')}"
    return ".".join(map(str, first["loc"])), advice, str(first["input"])


def add_pool(pools: dict[PoolName, PoolSettings], name: PoolName, pool: PoolSettings) -> None:
    """Add a pool to `pools`, or merge it into the existing pool of that name.

    The existing settings win, but the longer time-outs apply; differing cookie paths become `/`.
    """
    merged = pools.setdefault(name, pool)
    for timeout in ("connect_timeout_s", "response_timeout_s"):
        if getattr(pool, timeout) > getattr(merged, timeout):
            merged = merged.model_copy(update={timeout: getattr(pool, timeout)})
    # A pool without its own stream time-out has the default, `DEFAULT_STREAM_TIMEOUT_S`.
    if (pool.stream_timeout_s or DEFAULT_STREAM_TIMEOUT_S) > (
        merged.stream_timeout_s or DEFAULT_STREAM_TIMEOUT_S
    ):
        merged = merged.model_copy(update={"stream_timeout_s": pool.stream_timeout_s})
    if any(old.path != new.path for old, new in zip(merged.sticky, pool.sticky, strict=False)):
        merged = _with_root_cookie_path(merged)
    pools[name] = with_related(merged, related_of(pool))


def _with_root_cookie_path(pool: PoolSettings) -> PoolSettings:
    rules = tuple(rule.model_copy(update={"path": "/"}) for rule in pool.sticky)
    return pool.model_copy(update={"sticky": rules})


def overridden_settings(name: PoolName, wanted: PoolSettings, shared: PoolSettings) -> str:
    """Return a warning about the `wanted` settings that the `shared` pool lacks; "" if none."""
    if wanted == shared:
        return ""
    requested_fields = wanted.model_fields_set & {"backends", "balance", "hash_by", "sticky", "tls"}
    # Cookie paths are merged and not overridden, so they are left out of the comparison.
    wanted = _with_root_cookie_path(wanted)
    shared = _with_root_cookie_path(shared)
    overridden = [
        f"`{option}`"
        for option in sorted(requested_fields)
        if getattr(wanted, option) != getattr(shared, option)
    ]
    if not overridden:
        return ""
    return (
        f"pool {name}: an older object shares it, and decides its {' and '.join(overridden)};"
        " use the same annotations, or another Service or cookie name"
    )


class _ObjectsByName(Protocol):
    def get(self, name: Name, /) -> Object | None: ...


class NamedObjects(Protocol):
    """Looks up the objects to which an Ingress may refer."""

    @property
    def services(self) -> _ObjectsByName:
        """The Services, by namespace and name."""

    @property
    def secrets(self) -> _ObjectsByName:
        """The Secrets, by namespace and name."""


def split_by_host(
    name: Name, obj: Object, objects: NamedObjects
) -> Iterator[tuple[str, HostIngress]]:
    """Yield each host of an Ingress, with the rules, Services and Secrets that concern that host.

    A `defaultBackend` yields a part for the catch-all host "" only if the object has no rules.
    """
    spec = obj["spec"]
    namespace = name.namespace
    rules: dict[str, list[Object]] = {}
    for rule in spec.get("rules", ()):
        rules.setdefault(rule.get("host", ""), []).append(rule)
    if not rules and "defaultBackend" in spec:
        rules[""] = []

    annotations, fault = relevant_annotations(obj, len(rules))
    auth_secrets = auth_secret_names(annotations)
    tls_for = _TlsEntries(namespace, spec.get("tls", ()), objects).for_host
    for host, host_rules in rules.items():
        tls = tls_for(host) if host else []
        # `HAS_OTHER_TLS` records that the Ingress has `tls` entries, but none for this host.
        host_spec = {
            **spec,
            "rules": host_rules,
            "tls": tls,
            HAS_OTHER_TLS: bool(spec.get("tls") and not tls),
        }
        secret_names = (*filter(None, (entry.get("secretName") for entry in tls)), *auth_secrets)
        secrets = {secret: objects.secrets.get(Name(namespace, secret)) for secret in secret_names}
        looked_up = {
            service: objects.services.get(Name(namespace, service))
            for service, _ in services_in(host_spec)
        }
        services = {service: found for service, found in looked_up.items() if found is not None}
        yield host, HostIngress(name, annotations, host_spec, services, secrets, fault)


def auth_secret_names(annotations: Mapping[str, str]) -> list[str]:
    """Return the names of the Secrets with the passwords and the CAs that an Ingress accepts."""
    keys = [prefix + key for prefix in PREFIXES for key in ("auth-secret", "auth-tls-secret")]
    return [annotations[key].strip().rpartition("/")[2] for key in keys if annotations.get(key)]


class _TlsEntries:
    """Finds the entry in the `spec.tls` of one Ingress that applies to a host."""

    def __init__(self, namespace: str, entries: Sequence[Object], objects: NamedObjects) -> None:
        self._namespace = namespace
        self._entries = entries
        self._secrets = objects.secrets
        self._named: dict[str, Object] = {}
        """The first entry that lists each host; an entry without hosts is under ""."""
        for entry in entries:
            for host in entry.get("hosts") or [""]:
                self._named.setdefault(host, {"secretName": entry.get("secretName")})

    def for_host(self, host: str) -> list[Object]:
        """Return a list with the entry for `host`; an empty list if there is none.

        An entry that lists the host or its wildcard is preferred, then one whose certificate is
        valid for the host, and last one that lists no hosts.
        """
        names = host, f"*.{host.partition('.')[2]}"
        entry = next(filter(None, map(self._named.get, names)), None)
        if entry is None and self._entries:
            entry = next(
                filter(None, map(self._by_certificate_name.get, names)), self._named.get("")
            )
        return [] if entry is None else [entry]

    @cached_property
    def _by_certificate_name(self) -> dict[str, Object]:
        """The entries by the DNS names in their certificates; lazy, as few objects need it."""
        entries_by_name: dict[str, Object] = {}
        for secret_name in filter(
            None, (entry.get("secretName") for entry in self._entries[:CERTIFICATES_MAX])
        ):
            secret = self._secrets.get(Name(self._namespace, secret_name)) or {}
            for dns_name in names_in(base64.b64decode(secret.get("tls.crt", ""))):
                entries_by_name.setdefault(dns_name.lower(), {"secretName": secret_name})
        return entries_by_name


def relevant_annotations(obj: Object, host_count: int) -> tuple[Mapping[str, str], str]:
    """Return (the annotations that can matter, an error if they exceed a limit or else "").

    Beyond a limit, only the annotations that meshlb knows are returned.
    """
    annotations = obj["annotations"]
    # `SHARED_KEY` is meshlb's own annotation, `meshlb.io/shared-key`.
    if "nginx" in obj["class"]:  # ingress-nginx has always ignored other controllers' annotations.
        annotations = {
            key: value for key, value in annotations.items() if "nginx" in key or key == SHARED_KEY
        }
    if len(annotations) > ANNOTATIONS_MAX:
        fault = (
            f"expected at most {ANNOTATIONS_MAX} annotations, but found {len(annotations)}; remove"
            " those that are not needed"
        )
    elif (
        characters := host_count * sum(map(len, annotations.values()))
    ) > ANNOTATION_CHARACTERS_MAX:
        fault = (
            f"expected at most {ANNOTATION_CHARACTERS_MAX:,} characters of annotations, counted"
            f" for each host, but found {characters:,}; move some hosts to another Ingress"
        )
    else:
        return annotations, ""
    known_keys = (prefix + name for prefix in PREFIXES for name in TABLE)
    return {key: annotations[key] for key in known_keys if key in annotations}, fault
