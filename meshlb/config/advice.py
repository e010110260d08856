"""Warnings about a configuration that is allowed but probably a mistake.

Examples are a sticky rule that is never reached, a world-readable secret, and a certificate that
expires soon. A node starts despite these warnings.
"""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from meshlb.config import ineffective_values, outranked_refusals, paths
from meshlb.config.certificates import register
from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.trust import trust_warnings
from meshlb.config.credential_files import (
    CredentialFile,
    credential_paths,
    known_revoked,
    why_refused,
)
from meshlb.config.faults.origins import with_file
from meshlb.config.schema import ClusterSettings, ListenerSettings, RouteSettings, Settings
from meshlb.config.schema.pool import StickySettings
from meshlb.config.values.kinds import BackendSource
from meshlb.config.values.log_destinations import is_unlikely_file_name
from meshlb.core.access.destinations import ANY
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.expressions import expression_of
from meshlb.core.protocols.tls.certificate_patterns import (
    pattern_correction,
    regex_correction,
)
from meshlb.model import Address, PoolName, StickyBy, UnixAddress
lazy from meshlb.config.certificates import certificate_advice
lazy from meshlb.config.certificates.tls_policy import (
    SAFE_SECURITY_LEVEL,
    TLS_VERSIONS,
    allowed_params,
    security_level,
)

_LOOPBACK_BY_WILDCARD: Final = {"0.0.0.0": ("127.0.0.1", "localhost"), "::": ("::1", "localhost")}
"""For each wildcard address, the loopback hosts that reach a socket which is bound to it."""

APPLICATION_COOKIES: Final = frozenset(
    {
        "JSESSIONID",  # Java servlets
        "SESSION",  # Spring Session
        "PHPSESSID",
        "laravel_session",
        "ci_session",  # CodeIgniter
        "ASP.NET_SessionId",
        ".ASPXAUTH",
        ".AspNetCore.Session",
        ".AspNetCore.Cookies",
        "connect.sid",  # Express
        "sessionid",  # Django
        "session",  # Flask and Starlette
        "_session_id",  # Rails
        "rack.session",
    }
)
"""The default names of the session cookies of common web frameworks."""

_NEGATED_CLASS: Final = re.compile(r"\[\^[^]]*]")
"""Matches a part of a regex such as `[^/]`."""


def warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each setting that has less effect, or a worse one, than it seems.

    A warning about a route or pool of an included file begins with the name of that file.
    """
    origins, unmatched_patterns, empty_files = settings.inclusion
    yield from (f'include: "{pattern}" matches no file' for pattern in unmatched_patterns)
    yield from (f"include: {name} has no routes or pools" for name in empty_files)
    yield from (with_file(warning, origins) for warning in _warnings_for_merged_settings(settings))


def _warnings_for_merged_settings(settings: Settings) -> Iterator[str]:
    """Yield the warnings, with option paths as they are after included files were merged in."""
    if settings.cluster is not None:
        yield from _mixed_ip_families(settings.cluster)
    yield from _ineffective_sticky_rules(settings)
    yield from _unused_rules_on_first_bytes(settings)
    yield from _sticky_rules_on_added_headers(settings)
    yield from _cookie_rules_with_application_names(settings)
    yield from _learning_rules_without_group(settings)
    yield from _claims_in_two_rules(settings)
    yield from _no_failover_with_dns(settings)
    yield from _forbidden_tls_1_2(settings)
    yield from _lowered_security_level(settings)
    yield from _splits_before_login(settings)
    yield from _shared_sessions_without_old_proxy(settings)
    yield from _unmatched_zones(settings)
    yield from _sticky_unix_backends(settings)
    yield from _listener_as_backend(settings)
    yield from _admin_as_backend(settings)
    yield from _open_proxies(settings)
    yield from _udp_source_address_mistakes(settings)
    yield from _proxy_tlvs_without_tls(settings)
    yield from _redirecting_error_pages(settings)
    yield from _unmatchable_certificate_conditions(settings)
    yield from _log_files_named_by_mistake(settings)
    yield from ineffective_values.warnings(settings)
    yield from outranked_refusals.warnings(settings)
    for option in ("url_file", "authorization_file"):
        if (path := getattr(settings.webhook, option, None)) and not os.path.exists(path):
            yield f"webhook.{option}: cannot find {path}; the webhook fails until you create it"
    if (webhook := settings.webhook) and (conflict := webhook.mail_conflict(webhook.url or "")):
        yield f"webhook: {conflict}"


def _unmatchable_certificate_conditions(settings: Settings) -> Iterator[str]:
    """Find route conditions on the client certificate that probably match no certificate."""
    # Each function returns the notation that the value should have, if it does not have it.
    checkers = {"certificate": pattern_correction, "certificate_regex": regex_correction}
    conditions = (
        (f"listener[{listener_index}].routes[{route_index}]", condition)
        for listener_index, listener in enumerate(settings.listeners)
        for route_index, route in enumerate(listener.routes)
        for condition in (route, *route.unless, *route.also)
    )
    for option_path, condition in conditions:
        for option, expected_notation_of in checkers.items():
            for name, value in getattr(condition, option):
                if expected := expected_notation_of(name, value):
                    setting = f"{option}.{name} = '{value}'"
                    yield (
                        f"{option_path}: {setting} probably matches no certificate;"
                        f" write {expected}"
                    )


def _log_files_named_by_mistake(settings: Settings) -> Iterator[str]:
    """Find `access_log` values such as "console", which probably are not meant as a file."""
    for option_path, table in settings.access_log_tables.items():
        if is_unlikely_file_name(table.access_log):
            yield (
                f'{paths.show(option_path)}.access_log = "{table.access_log}": '
                "this is the name of a"
                ' file; for another destination, write "stdout", "stderr", "syslog" or'
                ' "syslog:server=HOST:PORT"'
            )


def _mixed_ip_families(cluster: ClusterSettings) -> Iterator[str]:
    """Find addresses of another IP family than `bind`: datagrams do not pass between the two."""
    is_ipv6 = ":" in cluster.bind.host
    seeds = [(f"join[{index}]", seed) for index, seed in enumerate(cluster.join)]
    for option_path, address in (("advertise", cluster.advertise), *seeds):
        if isinstance(address, Address) and (":" in address.host) != is_ipv6:
            yield (
                f'cluster.{option_path} = "{address}": '
                f"is not an {'IPv6' if is_ipv6 else 'IPv4'} address "
                "like `bind`; members cannot exchange datagrams between IPv4 and IPv6"
            )


def _forbidden_tls_1_2(settings: Settings) -> Iterator[str]:
    """Find `min_version = "1.2"` where the machine's OpenSSL policy forbids TLS 1.2."""
    for section, tables in (("listeners", settings.listeners), ("pools", settings.pools.values())):
        if not any(table.tls is not None and table.tls.min_version == "1.2" for table in tables):
            continue
        if TLS_VERSIONS["1.2"] not in allowed_params(is_server=section == "listeners").versions:
            yield (
                f"tls.min_version: this machine's policy leaves {section} only TLS 1.3; change"
                ' openssl.cnf, or set "1.3"'
            )


def _lowered_security_level(settings: Settings) -> Iterator[str]:
    """Warn if the node serves TLS while the machine's OpenSSL policy accepts weak keys."""
    servers = (*settings.listeners, settings.admin, settings.redis)
    serves_tls = any(server is not None and server.tls is not None for server in servers)
    if serves_tls and (level := security_level()) < SAFE_SECURITY_LEVEL:
        yield (
            f"tls: this machine's policy lowers OpenSSL's security level to {level}, so weak"
            " keys and signatures are accepted; unless old clients need that, set"
            f" @SECLEVEL={SAFE_SECURITY_LEVEL} in openssl.cnf"
        )


def _ineffective_sticky_rules(settings: Settings) -> Iterator[str]:
    """Find sticky rules that their listener cannot use, or that an earlier rule defeats."""
    http_pools: set[PoolName] = set()
    non_http_pools: set[PoolName] = set()
    for index, listener in enumerate(settings.listeners):
        if listener.protocol == "http":
            http_pools.update(listener.pools)
            continue
        # With the other protocols, a sticky rule can identify a client only by its address, its
        # certificate or its first bytes. A rule's `carrier` says where it finds its key.
        for name in listener.pools:
            non_http_pools.add(name)
            rules = settings.pools[name].sticky
            usable_carriers = {KeyCarrier.ADDRESS}
            if listener.tls is not None:
                usable_carriers.add(KeyCarrier.CERTIFICATE)
            if name in _pools_with_readable_bytes(listener):
                usable_carriers.add(KeyCarrier.FIRST_BYTES)
            if rules and usable_carriers.isdisjoint(rule.kind.carrier for rule in rules):
                yield (
                    f'listener[{index}]: pool.{name} has no rule `by = "source-ip"`, and its other '
                    f'rules find no key with `protocol = "{listener.protocol}"`, so the clients of '
                    "this listener are not pinned"
                )

    for name, pool in settings.pools.items():
        # The order of the rules is checked in pools that only HTTP listeners use.
        if name not in http_pools - non_http_pools:
            continue
        for index, rule in enumerate(pool.sticky[:-1]):
            if rule.kind.is_always_found:
                yield (
                    f"pool.{name}.sticky[{index + 1}]: is never used, because sticky[{index}] "
                    "matches every client by its address; put that rule last"
                )
                break
            # `identifies_resource`: the key is what is requested, such as the path. Every request
            # has one.
            if rule.kind.identifies_resource and rule.regex is None and rule.learn is None:
                yield (
                    f"pool.{name}.sticky[{index + 1}]: is never used, because sticky[{index}] "
                    "matches every path; give that rule a `regex`, or put it last"
                )
                break
            # A `shared` key, such as a chat room's id, is meant to bring many clients to one
            # backend. A rule with a key for each user prevents that if it matches first.
            is_per_user = rule.kind.is_personal and not rule.shared
            if is_per_user and any(later.shared for later in pool.sticky[index:]):
                yield (
                    f"pool.{name}.sticky[{index}]: keeps each client at its own backend, so those "
                    "of a `shared` key do not meet; put the `shared` rule first"
                )


def _pools_with_readable_bytes(listener: ListenerSettings) -> tuple[PoolName, ...]:
    """Return the pools for whose TCP clients `listener` can read the first bytes unencrypted."""
    passes_all_tls_through = listener.sni and listener.tls is None
    if listener.protocol != "tcp" or passes_all_tls_through:
        return ()
    if listener.split is not None:
        return tuple(listener.split.pools)
    return () if listener.pool is None else (listener.pool,)


def _unused_rules_on_first_bytes(settings: Settings) -> Iterator[str]:
    """Find rules such as `mqtt` that no client reaches."""
    used = {name for listener in settings.listeners for name in listener.pools}
    readable = {name for each in settings.listeners for name in _pools_with_readable_bytes(each)}
    for name, pool in settings.pools.items():
        for index, rule in enumerate(pool.sticky):
            if name not in used or rule.kind.carrier is not KeyCarrier.FIRST_BYTES:
                continue
            if name not in readable:
                yield (
                    f'pool.{name}.sticky[{index}]: `by = "{rule.by}"` finds no key in HTTP, UDP or'
                    ' passed-through TLS; use the pool in a listener with `protocol = "tcp"`'
                )
            elif any(earlier.kind.is_always_found for earlier in pool.sticky[:index]):
                yield (
                    f"pool.{name}.sticky[{index}]: is never used, because `source-ip` matches every"
                    " client; put that rule last"
                )


def _sticky_rules_on_added_headers(settings: Settings) -> Iterator[str]:
    """Find sticky rules for a header that meshlb only adds after the rules have been applied."""
    # Maps (pool, header name in lower case) to the option that adds this header.
    added_headers: dict[tuple[PoolName, str], str] = {}
    for listener in settings.listeners:
        tables: list[ListenerSettings | RouteSettings] = [listener, *listener.routes]
        for table in tables:
            option_by_header = {name: "set_request" for name, _ in table.headers.set_request}
            if isinstance(table, RouteSettings) and table.auth is not None:
                option_by_header |= {name: "auth.fields" for name, _ in table.auth.copied_headers}
            for pool in table.pools:
                added_headers |= {
                    (pool, name.lower()): option for name, option in option_by_header.items()
                }

    for name, pool_settings in settings.pools.items():
        for index, rule in enumerate(pool_settings.sticky):
            header = rule.key_name.lower()
            # The carrier `FIELD` means that the rule finds its key in a header.
            reads_added_header = (
                rule.kind.carrier is KeyCarrier.FIELD and (name, header) in added_headers
            )
            if reads_added_header and header != "host":  # Every client sends a Host header itself.
                yield (
                    f"pool.{name}.sticky[{index}]: reads {rule.name} as the client has sent it, not"
                    f" the value from `{added_headers[name, header]}`;"
                    " stick by something that clients send"
                )


def _cookie_rules_with_application_names(settings: Settings) -> Iterator[str]:
    """Find `cookie` rules that give meshlb's own cookie the name of a well-known session cookie."""
    for name, pool in settings.pools.items():
        for index, rule in enumerate(pool.sticky):
            if rule.by is StickyBy.COOKIE and rule.name in APPLICATION_COOKIES:
                yield (
                    f'pool.{name}.sticky[{index}]: `by = "cookie"` makes {rule.name} the cookie of'
                    " meshlb, which backends never get; if the application sets it, nobody can log"
                    ' in, so write `by = "app-cookie"`'
                )


def _learning_rules_without_group(settings: Settings) -> Iterator[str]:
    """Find `learn` rules whose key is a piece of the path with slashes, and not the id alone."""
    for name, pool in settings.pools.items():
        for index, rule in enumerate(pool.sticky):
            if not (rule.learn and rule.regex and rule.by is StickyBy.URL_PATH):
                continue
            # `[^/]+$` needs no group, because its match is only the last segment.
            matches_slash = "/" in _NEGATED_CLASS.sub("", rule.regex)
            if matches_slash and not expression_of(rule.regex).groups:
                yield (
                    f"pool.{name}.sticky[{index}].regex: has no group, so the key is the whole"
                    " match with its `/`, and differs from the id that `learn` finds; put the id"
                    " in parentheses, as in '^/jobs/([^/]+)'"
                )


def _claims_in_two_rules(settings: Settings) -> Iterator[str]:
    """Find rules that read the same claim in different places, and so give a user two pins."""
    for name, pool in settings.pools.items():
        first_rules: dict[str, tuple[int, StickySettings]] = {}
        for index, rule in enumerate(pool.sticky):
            if rule.jwt_claim is None:
                continue
            first_index, first = first_rules.setdefault(rule.jwt_claim, (index, rule))
            # Rules that differ only in `regex` have the same keys, and so do all shared ones.
            is_same_place = (rule.by, rule.name) == (first.by, first.name)
            if not is_same_place and not (rule.shared and first.shared):
                yield (
                    f"pool.{name}.sticky[{index}].jwt_claim: sticky[{first_index}] reads this claim"
                    " too, but each rule has its own pins, so a user may be at two backends; keep"
                    " one rule and add a `cookie` rule, or give both rules `shared = true`"
                )


def _no_failover_with_dns(settings: Settings) -> Iterator[str]:
    """Find `failover = false` in pools whose backends DNS can take away."""
    for name, pool in settings.pools.items():
        index = next((index for index, rule in enumerate(pool.sticky) if not rule.failover), None)
        if index is not None and isinstance(pool.discover, BackendSource):
            yield (
                f"pool.{name}.sticky[{index}].failover = false: a backend that leaves DNS is"
                " removed, and its sessions move; make sure that"
                f" {pool.discover.name} also lists servers that are down, or list the backends in"
                " place of `discover`"
            )


def _splits_before_login(settings: Settings) -> Iterator[str]:
    """Find splits that cannot keep a browser in one pool before the application's cookie is set.

    A split divides new sessions between pools, such as a stable and a canary version.
    """
    for split in settings.splits.values():
        pools = [settings.pools[name] for name in split.pools if name in settings.pools]
        kinds = [rule.kind for pool in pools for rule in pool.sticky]
        has_app_cookie = any(kind.carrier is KeyCarrier.COOKIE for kind in kinds)
        # `is_text`: the key is chosen by the client or the application, unlike a source address or
        # meshlb's own cookie, which work from the first request on.
        if len(pools) > 1 and has_app_cookie and all(kind.is_text for kind in kinds):
            yield (
                f"split {split.name}: until the application sets its cookie, a page and its assets"
                ' may come from different pools; add `{ by = "cookie" }` to `sticky` of each pool'
            )


def _shared_sessions_without_old_proxy(settings: Settings) -> Iterator[str]:
    """Find pools that lack `old_proxy`, although a pool that shares their sessions has it.

    That option keeps each client at the backend that it had behind the previous proxy.
    """
    for name, group in settings.session_groups.items():
        partner = next((other for other in group if settings.pools[other].old_proxy), None)
        if partner is not None and settings.pools[name].old_proxy is None:
            yield (
                f"pool.{name}: shares its sessions with pool.{partner}, but has no `old_proxy`, so"
                " a client that comes here first may lose its backend; set `old_proxy` here too"
            )


def weak_udp_health_checks(settings: Settings) -> Iterator[str]:
    """Yield a warning for each pool whose health check can miss the failure of a UDP backend.

    Some UDP services allow no better check.
    """
    for name, pool in settings.pools.items():
        if not pool.health.sends_probes:
            if pool.transparent:
                yield (
                    f"pool.{name}.health: with `transparent` and no checks, a closed UDP port keeps"
                    ' its clients; use `health = { protocol = "udp" }`'
                )
        # With neither a path nor steps, the probe expects no reply.
        elif pool.health.protocol == "udp" and pool.health.path is None and not pool.health.steps:
            yield (
                f"pool.{name}.health: a silent UDP probe cannot see a backend that hangs, and sees"
                " a machine without power only late, or never if ICMP is dropped; if you can, set"
                ' `protocol = "tcp"`, a `path`, or a `step` that expects a reply'
            )
        # A `transparent` pool sends datagrams from the address of their client.
        elif pool.transparent and (pool.health.protocol != "udp" or pool.health.path is not None):
            yield (
                f"pool.{name}.health: with `transparent`, a check by TCP misses a closed UDP port;"
                ' unless one process serves both ports, use `protocol = "udp"`'
            )


def dropped_cookie_prefixes(before: Settings, after: Settings) -> Iterator[str]:
    """Yield a warning for each pool that stops removing a cookie prefix which it has set so far.

    With `old_proxy.part = "prefix"`, clients hold cookies of the form `SERVER~id`, as HAProxy sets
    them, and the backends must get only the id.
    """
    for name, pool in before.pools.items():
        proxy_before = pool.old_proxy
        if (
            proxy_before
            and proxy_before.part == "prefix"
            and proxy_before.set_cookie
            and name in after.pools
        ):
            proxy_after = after.pools[name].old_proxy
            prefixed_cookie = (proxy_before.cookie, proxy_before.part)
            if proxy_after is None or (proxy_after.cookie, proxy_after.part) != prefixed_cookie:
                yield (
                    f"pool.{name}: users will be logged out, because their cookie"
                    f" {proxy_before.cookie} has a prefix that is no longer removed; put"
                    " `old_proxy` back with `set_cookie = false`, and keep it until their sessions"
                    " have ended"
                )


def _unmatched_zones(settings: Settings) -> Iterator[str]:
    """Warn if backends have zones, but none of them is in this node's zone."""
    node_zone = settings.node.zone
    zones = {backend.zone for pool in settings.pools.values() for backend in pool.backends} - {None}
    if zones and node_zone not in zones:
        zone_list = ", ".join(sorted(filter(None, zones)))
        yield (
            f"node.zone: is not set, so new sessions ignore the backends' zones ({zone_list})"
            if node_zone is None
            else f'node.zone = "{node_zone}": no backend is in this zone;'
            f" their zones are {zone_list}"
        )


def _sticky_unix_backends(settings: Settings) -> Iterator[str]:
    """Find sticky backends at a Unix socket, which may be a different server on each node.

    A socket is accepted if the node's `own_file`, which has the options of this node alone,
    mentions it: it was then chosen for this machine.
    """
    own_file = settings.node.own_file
    own_file_text = "" if own_file is None else own_file.read_text(errors="replace")
    for name, pool in settings.pools.items() if settings.cluster is not None else ():
        for index, backend in enumerate(pool.backends if pool.sticky else ()):
            if (
                isinstance(backend.address, UnixAddress)
                and str(backend.address) not in own_file_text
            ):
                yield (
                    f'pool.{name}.backend[{index}].address = "{backend.address}": is local to '
                    f"this machine, but sessions of {backend.name} arrive at all nodes; give it a "
                    "TCP address in the common file, and this address in this node's `own_file`"
                )


def _listener_as_backend(settings: Settings) -> Iterator[str]:
    """Find backends whose address is that of a listener which sends requests to them."""
    for listener_index, listener in enumerate(settings.listeners):
        bind = listener.bind
        hosts_of_bind = (bind.host, *_LOOPBACK_BY_WILDCARD.get(bind.host, ()))
        for name in listener.pools:
            for backend_index, backend in enumerate(settings.pools[name].backends):
                if backend.address.port == bind.port and backend.address.host in hosts_of_bind:
                    yield (
                        f'pool.{name}.backend[{backend_index}].address = "{backend.address}": is '
                        f"listener[{listener_index}] itself, so requests loop until "
                        "resources run out"
                    )


def _admin_as_backend(settings: Settings) -> Iterator[str]:
    """Find pools that send clients to the admin API, which trusts them as local users."""
    bind = settings.admin.bind
    if not isinstance(bind, Address) or settings.admin.token_file is not None:
        return
    hosts_of_bind = (bind.host, *_LOOPBACK_BY_WILDCARD.get(bind.host, ()))
    for name, pool in settings.pools.items():
        for index, backend in enumerate(pool.backends):
            if backend.address.port == bind.port and backend.address.host in hosts_of_bind:
                yield (
                    f'pool.{name}.backend[{index}].address = "{backend.address}": is the admin '
                    "API, so every client of this pool can read all of it; use a route with "
                    "`status_page` instead"
                )


def _open_proxies(settings: Settings) -> Iterator[str]:
    """Find forward proxies through which any client may reach any host."""
    for listener_index, listener in enumerate(settings.listeners):
        if listener.from_ or ip_address(listener.bind.host).is_loopback:
            continue
        # The lists of destinations that are open to every client, by their option.
        public_allow_lists = {} if listener.users_file else {"allow": listener.allow}
        for rule_index, rule in enumerate(listener.access):
            has_conditions = (
                rule.from_ or rule.users or rule.host_regex or rule.url_regex or rule.also
            )
            if not has_conditions and (rule.anonymous or listener.users_file is None):
                public_allow_lists[f"access[{rule_index}].allow"] = rule.allow
        for option, destinations in public_allow_lists.items():
            if any(destination.name == ANY for destination in destinations):
                yield (
                    f"listener[{listener_index}].{option}: makes this an open proxy: anybody who "
                    "can connect can reach any host on the Internet; list the hosts, or set "
                    "`users_file`"
                )


def _udp_source_address_mistakes(settings: Settings) -> Iterator[str]:
    """Find mistakes in how the backends of UDP listeners are to learn a client's address.

    A `transparent` pool sends each datagram from the address of its client.
    """
    udp_pools: set[PoolName] = set()
    for index, listener in enumerate(settings.listeners):
        if listener.protocol != "udp":
            continue
        udp_pools.update(listener.pools)
        for name in listener.pools:
            pool = settings.pools[name]
            sends_proxy_header = pool.proxy_protocol or any(
                backend.proxy_protocol for backend in pool.backends
            )
            if pool.transparent and not listener.from_:
                yield (
                    f"listener[{index}]: has no `from`, and pool.{name} is `transparent`, so the"
                    " node passes on any forged source address; list the devices' networks"
                )
            if sends_proxy_header and not pool.transparent:
                yield (
                    f"listener[{index}]: `proxy_protocol` of pool.{name} does nothing for UDP, so"
                    " backends see the node's address; for a one-way protocol, set `transparent`"
                )
    for name, pool in settings.pools.items():
        if pool.transparent and name not in udp_pools:
            yield f"pool.{name}.transparent: has no effect, as no UDP listener uses the pool"


def _proxy_tlvs_without_tls(settings: Settings) -> Iterator[str]:
    """Find the pools whose PROXY headers are to describe TLS that no listener terminates."""
    behind_tls = {
        name for listener in settings.listeners if listener.tls for name in listener.pools
    }
    for name, pool in settings.pools.items():
        if pool.proxy_tlvs and name not in behind_tls:
            yield (
                f"pool.{name}.proxy_tlvs: backends learn no name, as no listener with `tls` uses"
                " the pool; what a proxy in front reports is not passed on"
            )


# Files -------------------------------------------------------------------------------------


def _redirecting_error_pages(settings: Settings) -> Iterator[str]:
    """Find error pages in the format of HAProxy's `errorfile` whose response is a redirect."""
    for listener in settings.listeners:
        page_tables = (listener.error_pages, *(route.error_pages for route in listener.routes))
        pages = {
            page
            for page_table in page_tables
            for _, status_pages in page_table
            for page in status_pages
            if page.leads_to
        }
        for page in sorted(pages, key=str):
            yield (
                f"{page}: is a redirect; clients will get the error status instead, with a page"
                f" that sends browsers to {page.leads_to}"
            )


def revoked_credentials(settings: Settings) -> Iterator[str]:
    """Yield a warning for each file with a token, password or CA that a rotation has revoked."""
    with suppress(ValueError):  # The loader reports unreadable files.
        files = [
            CredentialFile.read(*label_and_path) for label_and_path in credential_paths(settings)
        ]
        revoked = known_revoked(settings)
        yield from (why_refused(file) for file in files if (file.kind, file.digest) in revoked)


def exposed_secrets(settings: Settings, config_path: Path) -> Iterator[str]:
    """Yield a warning for each file with a secret that all users of the machine may read.

    `config_path` is the configuration file that the settings are from. These are warnings and not
    errors, as in a container the node may be the only user. The check looks at the modes of the
    files, and not at their content.
    """
    for path in dict.fromkeys(_secret_files(settings, config_path)):
        if path.stat().st_mode & stat.S_IROTH:
            yield f"{path}: holds a secret, but is world-readable; run `chmod o-r` on it"


def _secret_files(settings: Settings, config_path: Path) -> Iterator[Path]:
    """Yield the paths of the files that hold secrets; a path may occur more than once."""
    if settings.admin.token_file is not None:
        yield settings.admin.token_file
    yield from (token.token_file for token in settings.admin.tokens)
    if settings.kubernetes is not None and settings.kubernetes.token_file is not None:
        yield settings.kubernetes.token_file
    redis = settings.redis
    if redis is not None and redis.password_file is not None:
        yield redis.password_file
    for tls in filter(None, (settings.admin.tls, redis.tls if redis else None)):
        yield from filter(None, (tls.key, tls.issuer_file))
    if (cluster := settings.cluster) is not None:
        # Without a `secrets_file`, the secrets are in the node's `own_file` or in the main file.
        own_file = settings.node.own_file
        own_file_has_secrets = own_file is not None and b"secrets" in own_file.read_bytes()
        yield cluster.secrets_file or (
            own_file if own_file is not None and own_file_has_secrets else config_path
        )
        if cluster.tls is not None:
            yield cluster.tls.key
    for listener in settings.listeners:
        if listener.tls is not None:
            yield from (pair.key for pair in listener.tls.pairs)
            if listener.tls.acme is not None and listener.tls.acme.account_key_file is not None:
                yield listener.tls.acme.account_key_file
            if listener.tls.acme and listener.tls.acme.dns and listener.tls.acme.dns.key_file:
                yield listener.tls.acme.dns.key_file
        if listener.parent_credentials_file is not None:
            yield listener.parent_credentials_file
        yield from (
            parent.credentials_file for parent in listener.parents if parent.credentials_file
        )
        if listener.users_file is not None:
            yield listener.users_file
        yield from (route.users_file for route in listener.routes if route.users_file)
    for pool in settings.pools.values():
        if pool.tls is not None and pool.tls.key is not None:
            yield pool.tls.key
    if (webhook := settings.webhook) is not None:  # A node starts without these files.
        webhook_files = webhook.url_file, webhook.authorization_file
        yield from (path for path in webhook_files if path and os.path.exists(path))


def refused_certificates(settings: Settings, *, with_guesses: bool = False) -> Iterator[str]:
    """Yield a warning for each certificate that the other side of a connection will refuse.

    Args:
        with_guesses: whether to warn also of a chain that may be incomplete, although the files
            cannot prove it.
    """
    if any(
        file.content is not register.FileContent.TOKEN
        for file in register.all_expiring_files(settings)
    ):
        yield from certificate_advice.warnings(settings, with_guesses=with_guesses)


def certificate_expiry_warnings(settings: Settings, now: datetime) -> Iterator[str]:
    """Yield a warning for each certificate that has expired, is not valid yet, or expires soon.

    This includes CAs, tokens and revocation lists. A revocation list that cannot be used gets a
    warning too.
    """
    # The result has a `Lifetime` for each item that expires, mixed with facts about trust.
    facts = register.read_expiry_facts(settings, register.all_expiring_files(settings))
    yield from map(str, trust_warnings((f for f in facts if not isinstance(f, Lifetime)), now))
    yield from filter(None, (fact.warning(now) for fact in facts if isinstance(fact, Lifetime)))
