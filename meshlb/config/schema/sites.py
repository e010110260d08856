"""Holds the routes and certificates that come from Kubernetes instead of the configuration file.

A site is all that Ingress and Gateway objects configure for one host, like a `server` block of
nginx. This module decides which site matches a requested host, and must not know where sites come
from. A site is never modified, only replaced. So whatever was built from a site stays valid for as
long as the settings have the very same object.

Sites are grouped into scopes, and a listener serves the sites of one scope. The listeners in the
file have the scope "". Each port of a Gateway with its own address has another scope.
"""

from collections.abc import Iterator, Mapping
from dataclasses import field, replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Final

from meshlb.config.schema.auth import AuthSettings
from meshlb.config.schema.guarded_fields import PoolFields, fields_guarded_by
from meshlb.config.schema.route import RouteSettings
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.protocols.http import path_patterns
from meshlb.model import PoolName
from meshlb.records import dataclass

_SCOPE_SEPARATOR: Final = " "
"""The character between the scope and the host in the key of a site."""
_NAME_CHARACTERS_MAX: Final = 253
"""The longest name in DNS, and so the longest suffix that a wildcard can have."""


@dataclass(frozen=True)
class Site:
    """The routes and certificates that listeners with `ingress` use for one host.

    Attributes:
        plain: the routes for clients without TLS, in order.
        secure: the routes for clients with TLS, in order.
        certificates: files that each have a chain and its key, not yet validated. Clients get the
            first usable certificate that is valid for their SNI name, preferably within its dates
            and with a type of key that they support.
        named_certificates: how many of the first `certificates` may be used even if they are not
            valid for that name.
        passthrough: the pool to which TLS is passed through; the TLS routes are then not used.
        client_check: the host's options for client certificates; None to use the listener's.
        then_plain: the hosts in the same scope whose plain HTTP routes are tried after this site's.
            Hosts without a site are skipped.
        then_secure: the same for clients with TLS.
        is_excluded: whether a Gateway's HTTPS listener excludes one of the objects that this site
            is made from. The site then gets neither that listener's certificates nor the HTTPS
            requests of other sites.
        has_only_challenges: whether the site only answers ACME challenges. All other requests for
            its host go to the site that would match if this one did not exist.
    """

    plain: tuple[RouteSettings, ...] = ()
    secure: tuple[RouteSettings, ...] = ()
    certificates: tuple[Path, ...] = ()
    named_certificates: int = 0
    passthrough: PoolName | None = None
    client_check: ClientCheckSettings | None = None
    then_plain: tuple[str, ...] = ()
    then_secure: tuple[str, ...] = ()
    is_excluded: bool = False
    has_only_challenges: bool = False

    @property
    def routes(self) -> tuple[RouteSettings, ...]:
        """The routes for all clients."""
        return (*self.plain, *self.secure)

    @cached_property
    def pools(self) -> frozenset[PoolName]:
        """All pools that the site uses."""
        return self.unsplit_pools.union(*(split.pools for split in self.splits))

    @cached_property
    def unsplit_pools(self) -> frozenset[PoolName]:
        """The pools that the site uses directly, rather than through a weighted split."""
        direct_pools = (self.passthrough, *(route.pool for route in self.routes))
        return self.auth_pools.union(filter(None, direct_pools))

    @cached_property
    def logins(self) -> frozenset[AuthSettings]:
        """The external `auth` services that authorize the site's requests."""
        return frozenset(route.auth for route in self.routes if route.auth is not None)

    @cached_property
    def auth_pools(self) -> frozenset[PoolName]:
        """The pools of those services."""
        return frozenset(auth.pool for auth in self.logins)

    @cached_property
    def guarded_fields(self) -> tuple[PoolFields, ...]:
        """The headers that clients must not freely send to the site's pools."""
        return tuple({*fields_guarded_by(self.routes)})

    @cached_property
    def protected_pools(self) -> frozenset[PoolName]:
        """The pools of the routes that require authorization by an `auth` service."""
        return frozenset(pool for route in self.routes if route.auth for pool in route.pools)

    @cached_property
    def users_files(self) -> frozenset[Path]:
        """The `htpasswd` files of the routes that require a login."""
        return frozenset(route.users_file for route in self.routes if route.users_file)

    @property
    def access_control_files(self) -> frozenset[Path]:
        """The files that control access: `htpasswd` files, and the CAs and CRLs for clients."""
        check = self.client_check
        tls_files = (check.client_ca, check.client_crl) if check else ()
        return self.users_files.union(filter(None, tls_files))

    @cached_property
    def splits(self) -> tuple[PoolWeights, ...]:
        """The weighted splits between pools in the site's routes, without duplicates."""
        return tuple(dict.fromkeys(route.split for route in self.routes if route.split))

    @cached_property
    def is_simple(self) -> bool:
        """Whether the site has no logins, splits, TLS passthrough or client certificates."""
        # Most sites are simple, so code that looks for these features can skip them.
        has_login = self.auth_pools or self.users_files or self.client_check
        return not (has_login or self.splits or self.passthrough)


@dataclass(frozen=True, eq=False)
class Sites:
    """A set of sites, with the look-up of the site that matches a requested host.

    Attributes:
        hosts: the sites by their `site_key`, which for the scope "" is just the host. A host is in
            lower case and may contain stars. "" and `**` both match any host.
        pools: the names of all pools that the sites use.
        default_certificate: a file with a chain and its key, for clients that get no other
            certificate.
    """

    hosts: Mapping[str, Site] = field(default_factory=dict)
    pools: frozenset[PoolName] = frozenset()
    default_certificate: Path | None = None

    def in_scope(self, scope: str) -> Sites:
        """Return the sites of one scope, keyed by their bare hosts."""
        if self._scopes or scope:
            return self._scopes.get(scope, NO_SITES)
        return self  # All sites are in the scope "", which was asked for.

    @cached_property
    def _scopes(self) -> Mapping[str, Sites]:
        """The sites by scope; an empty mapping if all of them are in the scope "", as is usual."""
        if _SCOPE_SEPARATOR not in "".join(self.hosts):
            return {}

        hosts_by_scope: dict[str, dict[str, Site]] = {}
        for key, site in self.hosts.items():
            scope, host = split_key(key)
            hosts_by_scope.setdefault(scope, {})[host] = site

        # Only the scope "" keeps the default certificate and the names of all pools.
        scopes = {"": replace(self, hosts=hosts_by_scope.pop("", {}))}
        for scope, hosts in hosts_by_scope.items():
            pools = frozenset[PoolName]().union(*(site.pools for site in hosts.values()))
            scopes[scope] = Sites(hosts, pools)
        return scopes

    def has_regular_site(self, key: str) -> bool:
        """Return whether there is a site under `key` that serves more than ACME challenges."""
        return key in self.hosts and not self.hosts[key].has_only_challenges

    def best_match(self, host: str) -> str | None:
        """Return the key of the most specific site that matches the requested `host`, or None.

        For `a.example.com` the order is: that exact host, `*.example.com`, patterns such as
        `a*.example.com`, `**.example.com`, `**.com`, and last the sites for any host.
        """
        for key in (host, f"*.{host.partition('.')[2]}"):
            # A requested host that itself contains a star is never an exact match.
            if self.has_regular_site(key) and (key != host or "*" not in host):
                return key

        encoded = host.encode()
        matching = (key for key, pieces in self._patterns if path_patterns.matches(pieces, encoded))
        broader = (key for key in (*deep_wildcards(host), "", "**") if key in self.hosts)
        return next(chain(matching, broader), None)

    def keys_to_try(self, host: str, *, has_tls: bool) -> Iterator[str]:
        """Yield the keys of the sites whose routes are tried for a request to `host`, in order."""
        if host in self.hosts and not self.has_regular_site(host):
            yield host  # This site only answers ACME challenges; other requests fall through.
        yield from self.with_fallbacks(self.best_match(host), has_tls=has_tls)

    def with_fallbacks(self, key: str | None, *, has_tls: bool) -> Iterator[str]:
        """Yield the `key` of the best matching site, if any, and then its fallback hosts."""
        if key is None:
            return
        yield key
        fallback_hosts = self.hosts[key].then_secure if has_tls else self.hosts[key].then_plain
        for host in fallback_hosts:
            site = self.hosts.get(host)
            if site and (site.plain or site.secure):
                yield host

    def may_offer_certificates(self, host: str, name: str) -> bool:
        """Return whether a client with the SNI name `name` may get the certificates of site `host`.

        It may, unless `host` is a Gateway's wildcard and `name` has a more specific site that the
        Gateway's listener excludes.
        """
        # A Gateway's wildcards are written `**.example.com` or `**`. The Ingress host
        # `*.example.com` is treated as one too, if a Gateway has the same wildcard.
        is_gateway_wildcard = host.startswith("**") or f"*{host}" in self.hosts
        best_key = self.best_match(name) if is_gateway_wildcard else None
        return best_key is None or best_key == host or not self.hosts[best_key].is_excluded

    @cached_property
    def _patterns(self) -> list[tuple[str, list[bytes]]]:
        """The hosts such as `shop-*` that are patterns, not wildcards, each split at its stars."""
        keys = sorted(key for key in self.hosts if "*" in key and not _is_wildcard(key))
        return [(key, path_patterns.pieces_of(key.encode())) for key in keys]

    @cached_property
    def non_simple(self) -> Mapping[str, Site]:
        """The sites that have logins, splits, TLS passthrough or client certificates, by key."""
        return {host: site for host, site in self.hosts.items() if not site.is_simple}

    @property
    def splits(self) -> Iterator[PoolWeights]:
        """The weighted splits between pools in all sites."""
        return (split for site in self.non_simple.values() for split in site.splits)


NO_SITES: Final = Sites()


def site_key(scope: str, host: str) -> str:
    """Return the key of a site in `Sites.hosts`: `SCOPE HOST`, or in the scope "" just the host."""
    return f"{scope}{_SCOPE_SEPARATOR}{host}" if scope else host


def split_key(key: str) -> tuple[str, str]:
    """Return the scope and the host of a `site_key`."""
    scope, _, host = key.rpartition(_SCOPE_SEPARATOR)
    return scope, host


def deep_wildcards(host: str) -> Iterator[str]:
    """Yield each `**.` wildcard that matches `host`: `**.b.com`, then `**.com` for `a.b.com`."""
    # Skip the dots of an overlong host whose suffixes are too long to be a DNS name.
    dot_index = max(0, len(host) - _NAME_CHARACTERS_MAX - 2)
    while (dot_index := host.find(".", dot_index + 1)) > 0:
        yield f"**{host[dot_index:]}"


def _is_wildcard(host: str) -> bool:
    """Return whether `host` is `**`, or has `*` or `**` as its first label and no other star."""
    first_label, _, domain = host.partition(".")
    return host == "**" or (first_label in ("*", "**") and bool(domain) and "*" not in domain)


def diff_by_identity[K, V](old: Mapping[K, V], new: Mapping[K, V]) -> dict[K, V | None]:
    """Return the entries of `new` that were added or replaced, and None for each removed key.

    Values are compared by identity, not by equality.
    """
    changes: dict[K, V | None] = {
        key: value for key, value in new.items() if old.get(key) is not value
    }
    # The sizes tell whether any key was removed, which saves comparing all keys if none was.
    added_count = sum(key not in old for key in changes)
    if len(old) + added_count > len(new):
        changes.update(dict.fromkeys(old.keys() - new.keys()))
    return changes


def apply_diff[K, V](old: Mapping[K, V], changes: Mapping[K, V | None]) -> dict[K, V]:
    """Return a copy of `old` with `changes` applied; a value of None removes its key."""
    new = dict(old)
    for key, value in changes.items():
        if value is None:
            new.pop(key, None)
        else:
            new[key] = value
    return new
