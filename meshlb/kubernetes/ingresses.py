"""Turns all Ingress objects of a class into routes, pools and certificates for listeners.

Owns which objects are served, their order, and how their routes join those of the configuration
file. Objects affect each other only if they have the same host, so each host is translated on its
own, and again only when something that it depends on has changed. All nodes get the same result:
the oldest object comes first, as with ingress-nginx. Must not know how settings are applied.
"""

from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from types import MappingProxyType
from typing import Final

import structlog

from meshlb.config.schema import (
    CertificateSettings,
    KubernetesSettings,
    ListenerSettings,
    PoolSettings,
    RouteSettings,
    Settings,
)
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.hosts import (
    HostIngress,
    HostRoutes,
    HostTranslator,
    add_pool,
    parts_of,
)
from meshlb.kubernetes.kinds import INGRESS_CLASSES, INGRESSES, SECRETS, SERVICES, Name
from meshlb.kubernetes.mirror import Mirror
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.fields import headers_of
from meshlb.model import PoolName
from meshlb.records import dataclass

_ANY: Final = RouteSettings.model_construct()

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ClusterObjects:
    """The objects that routes depend on, at one moment; another thread may read them.

    Attributes:
        ingresses: those of the node's class.
        external: the Services that stand for a DNS name.
    """

    ingresses: Mapping[Name, Object]
    external: Mapping[Name, Object]
    secrets: Mapping[Name, Object]

    @classmethod
    def of(cls, mirror: Mirror, settings: KubernetesSettings) -> "ClusterObjects":
        """Return the objects that `mirror` has now."""
        own = mirror.get(INGRESS_CLASSES, Name("", settings.ingress_class or ""))
        classes = {settings.ingress_class, *([""] if own and own["is_default"] else [])}
        return cls(
            {name: each for name, each in mirror.all(INGRESSES) if each["class"] in classes},
            {name: each for name, each in mirror.all(SERVICES) if each["external"]},
            dict(mirror.all(SECRETS)),
        )


@dataclass(slots=True)
class IngressRoutes:
    """The translation of all objects.

    Attributes:
        plain: the routes for clients without TLS by their host, which is empty for any host.
        secure: the same for clients with TLS.
        certificates: the hosts of each file with a certificate.
    """

    plain: dict[str, list[RouteSettings]] = field(default_factory=dict)
    secure: dict[str, list[RouteSettings]] = field(default_factory=dict)
    pools: dict[PoolName, PoolSettings] = field(default_factory=dict)
    certificates: dict[Path, list[str]] = field(default_factory=dict)
    config: ControllerConfig = field(default_factory=ControllerConfig)

    @property
    def files(self) -> set[Path]:
        """The files of all Secrets that are in use."""
        routes = (route for each in (*self.plain.values(), *self.secure.values()) for route in each)
        return {*self.certificates, *(route.users_file for route in routes if route.users_file)}

    def add_to(self, settings: Settings) -> Settings:
        """Return `settings` with these routes at listeners that have `ingress`, and their pools.

        A pool of the file takes the place of one with the same name.
        """
        if not any(each.ingress for each in settings.listeners):
            return settings
        listeners = tuple(
            self._serving(each) if each.ingress else each for each in settings.listeners
        )
        pools = MappingProxyType({**settings.pools, **self.pools, **settings.pools})
        return settings.model_copy(update={"listeners": listeners, "pools": pools})

    def _serving(self, listener: ListenerSettings) -> ListenerSettings:
        routes = list(listener.routes)
        tls = listener.tls
        may_be_secure = listener.trusted_proxies or listener.proxy_protocol
        otherwise = {"refuse": 404} if listener.pool is None else {"pool": listener.pool}
        hosts = sorted(self.plain.keys() | self.secure.keys(), key=_lookup_order)
        has_broader = bool(hosts) and _lookup_order(hosts[-1])[0] > 0
        for host in hosts:
            plain, secure = self.plain.get(host, []), self.secure.get(host, [])
            if tls is None and may_be_secure and secure != plain:
                routes += [route.model_copy(update={"scheme": "https"}) for route in secure]
            routes += plain if tls is None else secure
            if host and has_broader:  # The paths of a wildcard do not apply to a host of its own.
                routes.append(_ANY.model_copy(update={"host": host, **otherwise}))
        if tls is not None:
            taken = {name.lower() for pair in tls.certificates for name in pair.names}
            named = (
                CertificateSettings.model_construct(cert=path, key=path, names=names)
                for path, hosts in self.certificates.items()
                if (names := tuple(host for host in hosts if host not in taken))
            )
            tls = tls.model_copy(update={"certificates": (*tls.certificates, *named)})
        changes = {
            "routes": tuple(routes),
            "tls": tls,
            "headers": headers_of(listener, self.config),
        }
        return listener.model_copy(update={**changes, "first_route_wins": True})


def _lookup_order(host: str) -> tuple[int, str]:
    """Return a sort key: exact names, wildcards for one label, other patterns, and any host."""
    if "*" not in host:
        return (0 if host else 3), host
    return (1 if "*" not in host.removeprefix("*.") else 2), host


@dataclass(slots=True)
class IngressFindings:
    """What became of the objects.

    Attributes:
        objects: the objects of the node's class.
        rejected: why objects are not served.
        notes: the parts of objects that have no effect.
        secrets: the Secrets that they name.
    """

    objects: Mapping[Name, Object] = field(default_factory=dict)
    rejected: dict[Name, str] = field(default_factory=dict)
    notes: dict[Name, list[str]] = field(default_factory=dict)
    secrets: set[Name] = field(default_factory=set)


class IngressTranslator:
    """Translates all objects, and remembers the result for each host."""

    def __init__(self, hosts: HostTranslator) -> None:
        self._hosts = hosts
        self._known: dict[str, tuple[Sequence[HostIngress], HostRoutes]] = {}

    def translate(self, objects: ClusterObjects) -> tuple[IngressRoutes, IngressFindings]:
        """Return the routes for `objects`, and what became of each. This blocks.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        findings = IngressFindings(objects.ingresses)
        by_host: dict[str, list[HostIngress]] = {}
        for name, kept in sorted(objects.ingresses.items(), key=lambda e: (e[1]["created"], e[0])):
            for host, part in parts_of(name, kept, objects):
                by_host.setdefault(host, []).append(part)
                findings.secrets.update(Name(name.namespace, each) for each in part.secrets)
        self._known = {host: self._of_host(host, parts) for host, parts in by_host.items()}
        routes = IngressRoutes(config=self._hosts.config)
        for host, (_, made) in self._known.items():
            self._add(routes, host, made)
            findings.rejected |= made.rejected
            for name, notes in made.notes.items():
                known = findings.notes.get(name, [])
                findings.notes[name] = list(dict.fromkeys((*known, *notes)))
        return routes, findings

    def _of_host(
        self, host: str, parts: Sequence[HostIngress]
    ) -> tuple[Sequence[HostIngress], HostRoutes]:
        known = self._known.get(host)
        if known is not None and known[0] == parts:
            return known
        try:
            return parts, self._hosts.translate(host, parts)
        except OSError:
            raise
        except Exception as error:  # Nobody who may write an Ingress may end all nodes with it.
            log.exception("cannot translate the Ingress objects of a host", host=host)
            closed = [_ANY.model_copy(update={"host": host or None, "refuse": 503})]
            reason = f"meshlb has failed to translate it, which is a bug: {error!r}"
            return parts, HostRoutes(closed, closed, rejected={e.name: reason for e in parts})

    def _add(self, routes: IngressRoutes, host: str, made: HostRoutes) -> None:
        """Add the routes of `host`, and of those of its aliases that no other object has."""
        names = {host, *(route.host or "" for route in (*made.plain, *made.secure))}
        own = {n for n in names if n == host or not (n in self._known or n in routes.plain)}
        for table, listed in ((routes.plain, made.plain), (routes.secure, made.secure)):
            for name in own:
                table[name] = [route for route in listed if (route.host or "") == name]
        for name, pool in made.pools.items():
            add_pool(routes.pools, name, pool)
        if made.certificate is not None:
            named = (name for name in sorted(own) if _lookup_order(name)[0] <= 1)
            routes.certificates.setdefault(made.certificate, []).extend(named)
