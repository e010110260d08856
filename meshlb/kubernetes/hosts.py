"""Turns the Ingress objects of one host into the settings of routes and pools, for a node.

The package `translation` converts Ingress objects, both for `meshlb import` and for nodes. A node
applies the result without review, and cannot trust an Ingress's author, so this module adds rules:

- The schema validates every value, and an object with an invalid one is **rejected**.
- An object can name nothing of the node's own: no file, neither its admin API nor its loopback.
- A pool is named after its Service, so that no other object can move its sessions.

`parts_of` splits an Ingress into one `HostIngress` for each host. `HostTranslator.translate` takes
all parts of one host and calls `translate_host`, which gets pools and the files of Secrets from
`_NodeSurroundings`. This module must not know other hosts, nor where objects come from.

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
from meshlb.kubernetes.pool_names import RELATED_MAX, name_of, other_names, related_of, with_related
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.annotations import PREFIXES, SHARED_KEY, TABLE
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import HostDraft, RouteDraft, services_in, spellings_of
from meshlb.kubernetes.translation.host import translate_host
from meshlb.kubernetes.translation.locations import IngressPath
from meshlb.kubernetes.translation.objects import (
    OTHER_TLS,
    SERVICE_UPSTREAM,
    Finding,
    HostIngress,
    Options,
    RejectedError,
    external_backends,
)
from meshlb.kubernetes.translation.pools import PAUSE_S
from meshlb.kubernetes.translation.routes import TO_HTTPS
from meshlb.model import PoolName, StickyBy, UnixAddress
from meshlb.net.dns.host_names import is_loopback
from meshlb.records import dataclass

__all__ = [
    "HostIngress",
    "HostRoutes",
    "HostTranslator",
    "IngressEntry",
    "add_pool",
    "overridden_settings",
    "parts_of",
]

ANNOTATIONS_MAX: Final = 256
"""The most annotations for controllers in an object; ingress-nginx knows half as many."""

ANNOTATION_CHARACTERS_MAX: Final = 2 << 20
"""The most characters in an object's annotations, counted again for each of its hosts.

The API server accepts 256 KiB in one object. Beyond this limit or the one above, it is rejected.
"""

CERTIFICATES_MAX: Final = 32
"""The most Secrets of one object among which the certificate of a host is chosen."""


class IngressEntry(NamedTuple):
    """A route of an Ingress, with the facts that decide whether an HTTPRoute may come before it.

    Attributes:
        match: the options for its path.
        path: None if it is for the whole host, or redirects to HTTPS.
        is_restricted: whether it may refuse clients, as by an access rule or a rate limit.
    """

    owner: Name
    settings: RouteSettings
    match: Options
    path: IngressPath | None = None
    is_restricted: bool = True


def _entry_of(draft: RouteDraft, route: RouteSettings) -> IngressEntry:
    if (location := draft.location) is None:
        match: Options = {
            key: draft.options[key] for key in ("path", "exact") if key in draft.options
        }
        return IngressEntry(draft.owner, route, match, is_restricted=not route.redirect)
    owner = location.owner
    path = None if route.redirect == TO_HTTPS else location.path
    is_restricted = bool(
        owner.restricts_access or owner.rejected or "limit" in owner.policy.options
    )
    return IngressEntry(draft.owner, route, location.match, path, is_restricted)


@dataclass(slots=True)
class HostRoutes:
    """The translation for one host.

    Attributes:
        plain: the routes for clients without TLS, in order; they may include aliases of the host.
        secure: the routes for clients with TLS.
        entries: the plain and the secure routes without those of aliases.
        requested: for each of `pools`, the objects that use it, with the settings that each asks
            for.
        passthrough: the pool to which TLS is passed through; None: it ends at the nodes.
        client_check: the host's own requirements for client certificates, if any.
        rejected: why objects are not served.
        notes: the parts of objects that have no effect.
    """

    plain: Sequence[RouteSettings] = ()
    secure: Sequence[RouteSettings] = ()
    entries: Sequence[Sequence[IngressEntry]] = ((), ())
    pools: dict[PoolName, PoolSettings] = field(default_factory=dict)
    requested: dict[PoolName, list[tuple[Name, PoolSettings]]] = field(default_factory=dict)
    passthrough: PoolName | None = None
    client_check: ClientCheckSettings | None = None
    rejected: dict[Name, str] = field(default_factory=dict)
    notes: dict[Name, list[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HostTranslator:
    """Translates hosts. Its methods block.

    Attributes:
        own_ports: ports at which this node trusts clients on its own machine.
        is_in_cluster: the node can reach the addresses of Services.
        file_pools: the pools in the node's file, which replace those of the same names.
    """

    files: SecretFiles
    allows_snippets: bool = False
    own_ports: Collection[int] = ()
    config: ControllerConfig = field(default_factory=ControllerConfig)
    is_in_cluster: bool = True
    file_pools: frozenset[PoolName] = frozenset()

    def translate(self, host: str, objects: Sequence[HostIngress]) -> HostRoutes:
        """Return the routes of a host, from its objects with the oldest one first.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        faulty: dict[Name, Finding] = {}
        # Translate again, with the faulty objects rejected, until the schema finds no new one.
        while True:
            node = _NodeSurroundings(self)
            count = len(faulty)
            draft = translate_host(host, objects, node, self.config, faulty)
            sides = _routes_of(draft, faulty)  # (HTTP routes, HTTPS routes)
            if len(faulty) == count:
                break
        made = HostRoutes(
            [each.settings for each in sides[0]],
            [each.settings for each in sides[1]],
            [[each for each in side if (each.settings.host or "") == host] for side in sides],
        )
        made.passthrough = PoolName(draft.passthrough) if draft.passthrough else None
        if draft.client_check:
            made.client_check = ClientCheckSettings.model_validate(draft.client_check)
        routes = (*made.secure, *made.plain)
        used = {made.passthrough, *(name for route in routes for name in route.pools)}
        used.update(route.auth.pool for route in routes if route.auth is not None)
        for ingress, name, pool in node.pools:
            if name in used and ingress not in draft.rejected:
                add_pool(made.pools, name, pool)
                made.requested.setdefault(name, []).append((ingress, pool))
        # The cookie pools of one Service port follow each other's sessions.
        for cookies in node.cookies.values():
            for name in cookies.keys() & made.pools.keys():
                made.pools[name] = with_related(
                    made.pools[name], islice(cookies.items(), RELATED_MAX)
                )
        made.rejected = {name: str(finding) for name, finding in draft.rejected.items()}
        for ingress, findings in draft.findings.items():
            if findings and ingress not in made.rejected:
                made.notes[ingress] = list(map(str, findings))
        return made

    def service_pool(
        self, service: Name, known: Object, port: str, options: Options
    ) -> tuple[PoolName, PoolSettings]:
        """Return the pool for a port of a Service, for objects of any kind.

        Args:
            known: the Service; empty if it does not exist.

        Raises:
            RejectedError: the schema refuses an option, or the Service leads to the node itself.
        """
        return _NodeSurroundings(self).pool_for(service, known, port, options)


class _NodeSurroundings:
    """The callbacks by which `translate_host` gets pools for Services, and files for Secrets.

    It implements `Surroundings` for one translation of one host, and records the pools.

    Attributes:
        pools: (Ingress, pool name, settings) for each pool that was asked for.
        cookies: for each Service and port number, the names of the cookies of its pools.
    """

    is_reviewed = False

    def __init__(self, translator: HostTranslator) -> None:
        self._files = translator.files
        self._own_ports = translator.own_ports
        self.allows_snippets = translator.allows_snippets
        self.is_in_cluster = translator.is_in_cluster
        self._file_pools = translator.file_pools
        self.pools: list[tuple[Name, PoolName, PoolSettings]] = []
        self.cookies: dict[tuple[Name, str], dict[PoolName, str]] = {}

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        return self._files.users(*_own_secret(ingress, secret), is_map=is_map)

    def authority_files(self, ingress: HostIngress, secret: str) -> Options:
        return self._files.authorities(*_own_secret(ingress, secret))

    def service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        place = Name(ingress.name.namespace, service)
        known = ingress.services.get(service, {})
        name, settings = self.pool_for(place, known, port, pool)
        self.pools.append((ingress.name, name, settings))
        if settings.sticky and (rule := settings.sticky[0]).by is StickyBy.COOKIE:
            self.cookies.setdefault((place, spellings_of(known, port)[0]), {})[name] = rule.key_name
        return name

    def is_replaced(self, ingress: HostIngress, service: str, port: str, pool: Options) -> bool:
        if not self._file_pools:
            return False
        place = Name(ingress.name.namespace, service)
        known = ingress.services.get(service, {})
        try:
            return self.pool_for(place, known, port, pool)[0] in self._file_pools
        except RejectedError:  # `service_pool` raises it again.
            return False

    def pool_for(
        self, place: Name, known: Object, port: str, options: Options
    ) -> tuple[PoolName, PoolSettings]:
        """Return the pool for the Service named `place`; see `HostTranslator.service_pool`.

        Its backends depend on the Service:

        - ExternalName with an IP address: that address.
        - ExternalName with a host name: discovered by DNS.
        - With `service-upstream`, on a node inside Kubernetes: the cluster IP.
        - Otherwise: the pods, discovered through the API server.
        """
        source = f"k8s:{place}:{port}"
        service = place.name
        pool = dict(options)
        wants_address = pool.pop(SERVICE_UPSTREAM, False) and self.is_in_cluster
        number = next((str(n) for name, n in known.get("ports", ()) if name == port), port)
        if known.get("external"):
            if not number.isdecimal():
                raise RejectedError(f"service {service}", "has no port of this name", port)
            target = str(known.get("targets", {}).get(number))
            number = target if target.isdecimal() and int(target) else number
            if backends := external_backends(known["external"], number):
                settings = _pool_of({**pool, "backend": backends})
                return self._name_of(settings), settings
            source = f"dns:{known['external'].rstrip('.')}:{number}"
        settings = _pool_of({**pool, "discover": source})
        name = self._name_of(settings)
        # For a Service without an address, ingress-nginx falls back to the pods too.
        if wants_address and (ip := known.get("cluster_ip")) and number.isdecimal():
            address = f"[{ip}]:{number}" if ":" in ip else f"{ip}:{number}"
            settings = _pool_of({**pool, "backend": [{"name": service, "address": address}]})
        if settings.sticky and isinstance(settings.discover, ServicePort):
            # Sessions survive if an Ingress switches between the port's name and its number.
            related = other_names(place, spellings_of(known, port), settings)
            return name, with_related(settings, related)
        return name, settings

    def listed_pool(self, ingress: HostIngress, pool: Options) -> str:
        settings = _pool_of(pool)
        name = self._name_of(settings)
        self.pools.append((ingress.name, name, settings))
        return name

    def _name_of(self, pool: RemotePoolSettings) -> PoolName:
        """Name a pool after its Service, or else after its addresses, which must be remote."""
        source = pool.discover
        if isinstance(source, ServicePort):
            words = [source.namespace, source.service, source.port]
        else:
            self._check_remote(pool)
            place = str(source or [str(each.address) for each in pool.backends])
            place = " ".join([place, *(pool.tls.alt_names if pool.tls else ())])
            digest = hashlib.blake2b(f"{place} {pool.tls!r}".encode(), digest_size=6).hexdigest()
            words = ["", source.name if source else pool.backends[0].address.host, digest]
        return name_of(words, pool)

    def _check_remote(self, pool: PoolSettings) -> None:
        """Reject a pool that leads to the node itself; its names may still resolve to it later."""
        source = pool.discover
        places = [each.address for each in pool.backends]
        assert not isinstance(source, ServicePort)
        subject = str(source or places[0])
        hosts = [source.name] if source else [each.host for each in places]
        if any(isinstance(each, UnixAddress) for each in places) or any(
            is_loopback(host) or f".{host.lower().rstrip('.')}".endswith(".localhost")
            for host in hosts
        ):
            advice = "leads to the node's loopback; name a Service or another machine"
            raise RejectedError(subject, advice)
        ports = [source.port] if source else [each.port for each in places]
        if any(port in self._own_ports for port in ports):
            advice = (
                "expected a port, and not one that the nodes use for operators or Redis clients"
            )
            raise RejectedError(subject, advice)


def _pool_of(options: Options) -> RemotePoolSettings:
    try:
        return RemotePoolSettings.model_validate(options)
    except ValidationError as error:
        raise RejectedError(*_fault_in(error)) from None


def _own_secret(ingress: HostIngress, secret: str) -> tuple[Name, Object | None]:
    """Return a Secret that an annotation names; raise `ValueError` for another namespace's."""
    namespace = ingress.name.namespace
    there, _, name = secret.rpartition("/")
    if there not in ("", namespace):
        raise ValueError(
            f"expected a Secret in the namespace {namespace}, and found {secret}; copy it"
        )
    return Name(namespace, name), ingress.secrets.get(name)


def _routes_of(
    draft: HostDraft, faulty: dict[Name, Finding]
) -> tuple[list[IngressEntry], list[IngressEntry]]:
    """Return the (HTTP, HTTPS) routes; add objects whose values the schema refuses to `faulty`."""
    # HTTP routes often share their `options` object with an HTTPS route, so validate it only once.
    # A dict is not hashable; its `id` is a safe key because `draft` keeps it alive.
    secure = {id(each.options): _route_of(each.options) for each in draft.secure}
    lists: tuple[list[IngressEntry], list[IngressEntry]] = [], []
    for routes, drafts in zip(lists, (draft.plain, draft.secure), strict=True):
        for each in drafts:
            route = secure.get(id(each.options)) or _route_of(each.options)
            if isinstance(route, Finding):
                faulty.setdefault(each.owner, route)
            else:
                routes.append(_entry_of(each, route))
    return lists


def _route_of(options: Options) -> RouteSettings | Finding:
    try:
        return RouteSettings.model_validate(options)
    except ValidationError as error:
        return Finding(*_fault_in(error))


def _fault_in(error: ValidationError) -> tuple[str, str, str]:
    """Return the subject, the advice and the value of a `Finding` for a refused value."""
    first = error.errors(include_url=False)[0]
    advice = f"meshlb does not accept this value: {first['msg'].removeprefix('Value error, ')}"
    return ".".join(map(str, first["loc"])), advice, str(first["input"])


def add_pool(pools: dict[PoolName, PoolSettings], name: PoolName, pool: PoolSettings) -> None:
    """Add a pool, or merge it into the existing pool of that name.

    The existing settings win, but the longer time-outs apply; differing cookie paths become `/`.
    """
    known = pools.setdefault(name, pool)
    for timeout in ("connect_timeout_s", "response_timeout_s"):
        if getattr(pool, timeout) > getattr(known, timeout):
            known = known.model_copy(update={timeout: getattr(pool, timeout)})
    if (pool.stream_timeout_s or PAUSE_S) > (known.stream_timeout_s or PAUSE_S):
        known = known.model_copy(update={"stream_timeout_s": pool.stream_timeout_s})
    if any(old.path != new.path for old, new in zip(known.sticky, pool.sticky, strict=False)):
        known = _for_all_paths(known)
    pools[name] = with_related(known, related_of(pool))


def _for_all_paths(pool: PoolSettings) -> PoolSettings:
    rules = tuple(rule.model_copy(update={"path": "/"}) for rule in pool.sticky)
    return pool.model_copy(update={"sticky": rules})


def overridden_settings(name: PoolName, wanted: PoolSettings, shared: PoolSettings) -> str:
    """Return a note on the `wanted` settings that the `shared` pool lacks; empty if none."""
    if wanted == shared:
        return ""
    asked = wanted.model_fields_set & {"backends", "balance", "hash_by", "sticky", "tls"}
    wanted = _for_all_paths(wanted)
    shared = _for_all_paths(shared)
    unmet = [
        f"`{each}`" for each in sorted(asked) if getattr(wanted, each) != getattr(shared, each)
    ]
    if not unmet:
        return ""
    return (
        f"pool {name}: an older object shares it, and decides its {' and '.join(unmet)}; use the"
        " same annotations, or another Service or cookie name"
    )


class _ByName(Protocol):
    def get(self, name: Name, /) -> Object | None: ...


class NamedObjects(Protocol):
    """The objects that an Ingress may name."""

    @property
    def services(self) -> _ByName:
        """The Services."""

    @property
    def secrets(self) -> _ByName:
        """The Secrets."""


def parts_of(name: Name, obj: Object, objects: NamedObjects) -> Iterator[tuple[str, HostIngress]]:
    """Yield each host of an Ingress, with the part that is about it.

    A `defaultBackend` yields a part for the catch-all host "" only if the object has no rules.
    """
    spec = obj["spec"]
    namespace = name.namespace
    rules: dict[str, list[Object]] = {}
    for rule in spec.get("rules", ()):
        rules.setdefault(rule.get("host", ""), []).append(rule)
    if not rules and "defaultBackend" in spec:
        rules[""] = []
    annotations, fault = _annotations_of(obj, len(rules))
    logins = login_secrets(annotations)
    tls_for = _TlsEntries(namespace, spec.get("tls", ()), objects).of
    for host, own in rules.items():
        tls = tls_for(host) if host else []
        part = {**spec, "rules": own, "tls": tls, OTHER_TLS: bool(spec.get("tls") and not tls)}
        wanted = (*filter(None, (each.get("secretName") for each in tls)), *logins)
        secrets = {each: objects.secrets.get(Name(namespace, each)) for each in wanted}
        found = {each: objects.services.get(Name(namespace, each)) for each, _ in services_in(part)}
        services = {service: each for service, each in found.items() if each is not None}
        yield host, HostIngress(name, annotations, part, services, secrets, fault)


def login_secrets(annotations: Mapping[str, str]) -> list[str]:
    """Return the names of the Secrets with the passwords and the CAs that an Ingress accepts."""
    keys = [prefix + key for prefix in PREFIXES for key in ("auth-secret", "auth-tls-secret")]
    return [annotations[key].strip().rpartition("/")[2] for key in keys if annotations.get(key)]


class _TlsEntries:
    """The entries in `tls` of one object."""

    def __init__(self, namespace: str, entries: Sequence[Object], objects: NamedObjects) -> None:
        self._namespace = namespace
        self._entries = entries
        self._secrets = objects.secrets
        self._named: dict[str, Object] = {}
        for entry in entries:
            for host in entry.get("hosts") or [""]:
                self._named.setdefault(host, {"secretName": entry.get("secretName")})

    def of(self, host: str) -> list[Object]:
        """Return the entry that names a host, or else the first one that fits it; at most one."""
        names = host, f"*.{host.partition('.')[2]}"
        entry = next(filter(None, map(self._named.get, names)), None)
        if entry is None and self._entries:
            entry = next(filter(None, map(self._certified.get, names)), self._named.get(""))
        return [] if entry is None else [entry]

    @cached_property
    def _certified(self) -> dict[str, Object]:
        """The entries by the names in their certificates. Few objects need this, so it is lazy."""
        from meshlb.config.certificates.loading import names_in

        found: dict[str, Object] = {}
        for name in filter(None, (e.get("secretName") for e in self._entries[:CERTIFICATES_MAX])):
            secret = self._secrets.get(Name(self._namespace, name)) or {}
            for each in names_in(base64.b64decode(secret.get("tls.crt", ""))):
                found.setdefault(each.lower(), {"secretName": name})
        return found


def _annotations_of(obj: Object, hosts: int) -> tuple[Mapping[str, str], str]:
    """Return the annotations that can matter, and the fault if they exceed a limit."""
    annotations = obj["annotations"]
    if "nginx" in obj["class"]:  # It has always ignored the annotations for other controllers.
        annotations = {k: v for k, v in annotations.items() if "nginx" in k or k == SHARED_KEY}
    if len(annotations) > ANNOTATIONS_MAX:
        fault = (
            f"expected at most {ANNOTATIONS_MAX} annotations, but found {len(annotations)}; remove"
            " those that are not needed"
        )
    elif (characters := hosts * sum(map(len, annotations.values()))) > ANNOTATION_CHARACTERS_MAX:
        fault = (
            f"expected at most {ANNOTATION_CHARACTERS_MAX:,} characters of annotations, counted"
            f" for each host, but found {characters:,}; move some hosts to another Ingress"
        )
    else:
        return annotations, ""
    known = (prefix + name for prefix in PREFIXES for name in TABLE)
    return {key: annotations[key] for key in known if key in annotations}, fault
