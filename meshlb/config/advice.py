"""Warnings about a configuration that is allowed but probably a mistake.

Examples are a sticky rule that is never reached, a world-readable secret, and a certificate that
expires soon. A node starts despite these warnings.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from meshlb.config import ineffective_values, paths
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
from meshlb.config.values.log_destinations import looks_foreign
from meshlb.core.access.destinations import ANY
from meshlb.core.affinity.key_kinds import KeyCarrier
from meshlb.core.protocols.tls.certificate_patterns import (
    expected_of_expression,
    expected_of_pattern,
)
from meshlb.model import Address, PoolName, UnixAddress

_THIS_MACHINE: Final = {"0.0.0.0": ("127.0.0.1", "localhost"), "::": ("::1", "localhost")}
"""Addresses of this machine, by the wildcard that a listener is bound to."""


def warnings(settings: Settings) -> Iterator[str]:
    """Yield a line for each setting that has less effect, or a worse one, than it seems."""
    origins, unmatched, empty = settings.inclusion
    yield from (f'include: "{pattern}" matches no file' for pattern in unmatched)
    yield from (f"include: {name} has no routes or pools" for name in empty)
    yield from (with_file(line, origins) for line in _of_merged_files(settings))


def _of_merged_files(settings: Settings) -> Iterator[str]:
    if settings.cluster is not None:
        yield from _other_families(settings.cluster)
    yield from _no_stickiness(settings)
    yield from _keys_that_clients_lack(settings)
    yield from _forbidden_tls_1_2(settings)
    yield from _lowered_security_level(settings)
    yield from _splits_before_login(settings)
    yield from _partners_without_old_proxy(settings)
    yield from _unmatched_zones(settings)
    yield from _local_sockets(settings)
    yield from _listener_as_backend(settings)
    yield from _admin_as_backend(settings)
    yield from _open_proxies(settings)
    yield from _sources_of_datagrams(settings)
    yield from _auth_without_path(settings)
    yield from _redirecting_pages(settings)
    yield from _impossible_certificates(settings)
    yield from _foreign_log_destinations(settings)
    yield from ineffective_values.warnings(settings)
    for option in ("url_file", "authorization_file"):
        if (path := getattr(settings.webhook, option, None)) and not os.path.exists(path):
            yield f"webhook.{option}: cannot find {path}; the webhook fails until you create it"
    if (webhook := settings.webhook) and (conflict := webhook.mail_conflict(webhook.url or "")):
        yield f"webhook: {conflict}"


def _impossible_certificates(settings: Settings) -> Iterator[str]:
    options = {"certificate": expected_of_pattern, "certificate_regex": expected_of_expression}
    conditions = (
        (f"listener[{index}].routes[{number}]", each)
        for index, listener in enumerate(settings.listeners)
        for number, route in enumerate(listener.routes)
        for each in (route, *route.unless, *route.also)
    )
    for option_path, each in conditions:
        for option, expected_of in options.items():
            for name, value in getattr(each, option):
                if expected := expected_of(name, value):
                    found = f"{option}.{name} = '{value}'"
                    yield (
                        f"{option_path}: {found} probably matches no certificate; write {expected}"
                    )


def _foreign_log_destinations(settings: Settings) -> Iterator[str]:
    for option_path, table in settings.logging_tables.items():
        if looks_foreign(table.access_log):
            yield (
                f'{paths.show(option_path)}.access_log = "{table.access_log}": '
                "this is the name of a"
                ' file; for another destination, write "stdout", "stderr", "syslog" or'
                ' "syslog:server=HOST:PORT"'
            )


def _other_families(cluster: ClusterSettings) -> Iterator[str]:
    """Find addresses of another IP family than `bind`: datagrams do not pass between the two."""
    is_ipv6 = ":" in cluster.bind.host
    named = [(f"join[{index}]", seed) for index, seed in enumerate(cluster.join)]
    for option_path, address in (("advertise", cluster.advertise), *named):
        if isinstance(address, Address) and (":" in address.host) != is_ipv6:
            yield (
                f'cluster.{option_path} = "{address}": '
                f"is not an {'IPv6' if is_ipv6 else 'IPv4'} address "
                "like `bind`; members cannot exchange datagrams between IPv4 and IPv6"
            )


def _forbidden_tls_1_2(settings: Settings) -> Iterator[str]:
    for owners, tables in (("listeners", settings.listeners), ("pools", settings.pools.values())):
        if any(each.tls is not None and each.tls.min_version == "1.2" for each in tables):
            from meshlb.config.certificates.tls_policy import TLS_VERSIONS, allowed_params

            if TLS_VERSIONS["1.2"] not in allowed_params(is_server=owners == "listeners").versions:
                yield (
                    f"tls.min_version: this machine's policy leaves {owners} only TLS 1.3; change"
                    ' openssl.cnf, or set "1.3"'
                )


def _lowered_security_level(settings: Settings) -> Iterator[str]:
    ports = (*settings.listeners, settings.admin, settings.redis_clients)
    if any(each is not None and each.tls is not None for each in ports):
        from meshlb.config.certificates.tls_policy import SAFE_SECURITY_LEVEL, security_level

        if (level := security_level()) < SAFE_SECURITY_LEVEL:
            yield (
                f"tls: this machine's policy lowers OpenSSL's security level to {level}, so weak"
                " keys and signatures are accepted; unless old clients need that, set"
                f" @SECLEVEL={SAFE_SECURITY_LEVEL} in openssl.cnf"
            )


def _no_stickiness(settings: Settings) -> Iterator[str]:
    by_http: set[PoolName] = set()
    by_bytes: set[PoolName] = set()
    for index, listener in enumerate(settings.listeners):
        if listener.protocol == "http":
            by_http.update(listener.pools)
            continue
        for name in listener.pools:
            by_bytes.add(name)
            rules = settings.pools[name].sticky
            working = {KeyCarrier.ADDRESS}
            if listener.tls is not None:
                working.add(KeyCarrier.CERTIFICATE)
            if rules and working.isdisjoint(rule.kind.carrier for rule in rules):
                yield (
                    f'listener[{index}]: pool.{name} has no rule `by = "source-ip"`, the only kind '
                    f'that works with `protocol = "{listener.protocol}"`, so the clients of this '
                    "listener are not pinned"
                )
    for name, pool in settings.pools.items():
        if name not in by_http - by_bytes:
            continue
        for index, rule in enumerate(pool.sticky[:-1]):
            if rule.kind.is_always_found:
                yield (
                    f"pool.{name}.sticky[{index + 1}]: is never used, because sticky[{index}] "
                    "matches every client by its address; put that rule last"
                )
                break
            if rule.kind.names_page and rule.regex is None and rule.learn is None:
                yield (
                    f"pool.{name}.sticky[{index + 1}]: is never used, because sticky[{index}] "
                    "matches every path; give that rule a `regex`, or put it last"
                )
                break
            is_personal = rule.kind.is_personal and not rule.shared
            if is_personal and any(r.shared for r in pool.sticky[index:]):
                yield (
                    f"pool.{name}.sticky[{index}]: keeps each client at its own backend, so those "
                    "of a `shared` key do not meet; put the `shared` rule first"
                )


def _keys_that_clients_lack(settings: Settings) -> Iterator[str]:
    """Find sticky rules for a header that meshlb only adds after the rules have been applied."""
    added: dict[tuple[PoolName, str], str] = {}
    for listener in settings.listeners:
        tables: list[ListenerSettings | RouteSettings] = [listener, *listener.routes]
        for table in tables:
            fields = {name: "set_request" for name, _ in table.headers.set_request}
            if isinstance(table, RouteSettings) and table.auth is not None:
                fields |= {name: "auth.fields" for name, _ in table.auth.granted}
            for pool in table.pools:
                added |= {(pool, name.lower()): option for name, option in fields.items()}
    for name, pool_settings in settings.pools.items():
        for index, rule in enumerate(pool_settings.sticky):
            field = rule.key_name.lower()
            is_set = rule.kind.carrier is KeyCarrier.FIELD and (name, field) in added
            if is_set and field != "host":  # Every client sends that one.
                yield (
                    f"pool.{name}.sticky[{index}]: reads {rule.name} as the client has sent it, not"
                    f" the value from `{added[name, field]}`; stick by something that clients send"
                )


def _splits_before_login(settings: Settings) -> Iterator[str]:
    """Find splits in which a browser has no session until the application gives it a cookie."""
    for split in settings.splits.values():
        pools = [settings.pools[name] for name in split.pools if name in settings.pools]
        kinds = [rule.kind for pool in pools for rule in pool.sticky]
        has_app_cookie = any(kind.carrier is KeyCarrier.COOKIE for kind in kinds)
        if len(pools) > 1 and has_app_cookie and all(kind.is_text for kind in kinds):
            yield (
                f"split {split.name}: until the application sets its cookie, a page and its assets"
                ' may come from different pools; add `{ by = "cookie" }` to `sticky` of each pool'
            )


def _partners_without_old_proxy(settings: Settings) -> Iterator[str]:
    for name, group in settings.session_groups.items():
        partner = next((each for each in group if settings.pools[each].old_proxy), None)
        if partner is not None and settings.pools[name].old_proxy is None:
            yield (
                f"pool.{name}: shares its sessions with pool.{partner}, but has no `old_proxy`, so"
                " a client that comes here first may lose its backend; set `old_proxy` here too"
            )


def silent_probes(settings: Settings) -> Iterator[str]:
    """Yield a line for each pool whose probes miss faults of UDP. Some allow no others."""
    for name, pool in settings.pools.items():
        if pool.health.protocol == "udp" and pool.health.path is None and not pool.health.steps:
            yield (
                f"pool.{name}.health: a silent UDP probe cannot see a backend that hangs, and sees"
                " a machine without power only late, or never if ICMP is dropped; if you can, set"
                ' `protocol = "tcp"`, a `path`, or a `step` that expects a reply'
            )
        elif pool.transparent and (pool.health.protocol != "udp" or pool.health.path is not None):
            yield (
                f"pool.{name}.health: with `transparent`, a check by TCP misses a closed UDP port;"
                ' unless one process serves both ports, use `protocol = "udp"`'
            )


def dropped_cookie_prefixes(before: Settings, after: Settings) -> Iterator[str]:
    """Yield a warning for each pool that stops removing a prefix which it has set until now."""
    for name, pool in before.pools.items():
        old = pool.old_proxy
        if old and old.part == "prefix" and old.set_cookie and name in after.pools:
            new = after.pools[name].old_proxy
            if new is None or (new.cookie, new.part) != (old.cookie, old.part):
                yield (
                    f"pool.{name}: users will be logged out, because their cookie {old.cookie} has"
                    " a prefix that is no longer removed; put `old_proxy` back with"
                    " `set_cookie = false`, and keep it until their sessions have ended"
                )


def _unmatched_zones(settings: Settings) -> Iterator[str]:
    """Find zones of backends that make no difference to this node."""
    own = settings.node.zone
    zones = {each.zone for pool in settings.pools.values() for each in pool.backends} - {None}
    if zones and own not in zones:
        named = ", ".join(sorted(filter(None, zones)))
        yield (
            f"node.zone: is not set, so new sessions ignore the backends' zones ({named})"
            if own is None
            else f'node.zone = "{own}": no backend is in this zone; their zones are {named}'
        )


def _local_sockets(settings: Settings) -> Iterator[str]:
    """Find Unix sockets that may belong to another application instance on each node."""
    own = settings.node.own_file
    own_text = "" if own is None else own.read_text(errors="replace")
    for name, pool in settings.pools.items() if settings.cluster is not None else ():
        for index, backend in enumerate(pool.backends if pool.sticky else ()):
            if isinstance(backend.address, UnixAddress) and str(backend.address) not in own_text:
                yield (
                    f'pool.{name}.backend[{index}].address = "{backend.address}": is local to '
                    f"this machine, but sessions of {backend.name} arrive at all nodes; give it a "
                    "TCP address in the common file, and this address in this node's `own_file`"
                )


def _listener_as_backend(settings: Settings) -> Iterator[str]:
    for number, listener in enumerate(settings.listeners):
        bind = listener.bind
        here = (bind.host, *_THIS_MACHINE.get(bind.host, ()))
        for name in listener.pools:
            for index, backend in enumerate(settings.pools[name].backends):
                if backend.address.port == bind.port and backend.address.host in here:
                    yield (
                        f'pool.{name}.backend[{index}].address = "{backend.address}": is '
                        f"listener[{number}] itself, so requests loop until resources run out"
                    )


def _admin_as_backend(settings: Settings) -> Iterator[str]:
    """Find pools that send clients to the admin API, which trusts them as local users."""
    bind = settings.admin.bind
    if not isinstance(bind, Address) or settings.admin.token_file is not None:
        return
    here = (bind.host, *_THIS_MACHINE.get(bind.host, ()))
    for name, pool in settings.pools.items():
        for index, backend in enumerate(pool.backends):
            if backend.address.port == bind.port and backend.address.host in here:
                yield (
                    f'pool.{name}.backend[{index}].address = "{backend.address}": is the admin '
                    "API, so every client of this pool can read all of it; use a route with "
                    "`status_page` instead"
                )


def _open_proxies(settings: Settings) -> Iterator[str]:
    for index, listener in enumerate(settings.listeners):
        if listener.from_ or ip_address(listener.bind.host).is_loopback:
            continue
        for_anybody = {} if listener.users_file else {"allow": listener.allow}
        for number, rule in enumerate(listener.access):
            is_narrow = rule.from_ or rule.users or rule.host_regex or rule.url_regex or rule.also
            if not is_narrow and (rule.anonymous or listener.users_file is None):
                for_anybody[f"access[{number}].allow"] = rule.allow
        for option, entries in for_anybody.items():
            if any(entry.name == ANY for entry in entries):
                yield (
                    f"listener[{index}].{option}: makes this an open proxy: anybody who can "
                    "connect can reach any host on the Internet; list the hosts, or set "
                    "`users_file`"
                )


def _sources_of_datagrams(settings: Settings) -> Iterator[str]:
    """Find mistakes in how the backends of UDP listeners are to learn a client's address."""
    by_udp: set[PoolName] = set()
    for index, listener in enumerate(settings.listeners):
        if listener.protocol != "udp":
            continue
        by_udp.update(listener.pools)
        for name in listener.pools:
            pool = settings.pools[name]
            has_header = pool.proxy_protocol or any(each.proxy_protocol for each in pool.backends)
            if pool.transparent and not listener.from_:
                yield (
                    f"listener[{index}]: has no `from`, and pool.{name} is `transparent`, so the"
                    " node passes on any forged source address; list the devices' networks"
                )
            if has_header and not pool.transparent:
                yield (
                    f"listener[{index}]: `proxy_protocol` of pool.{name} does nothing for UDP, so"
                    " backends see the node's address; for a one-way protocol, set `transparent`"
                )
    for name, pool in settings.pools.items():
        if pool.transparent and name not in by_udp:
            yield f"pool.{name}.transparent: has no effect, as no UDP listener uses the pool"


def _auth_without_path(settings: Settings) -> Iterator[str]:
    for number, listener in enumerate(settings.listeners):
        for index, route in enumerate(listener.routes):
            if route.auth is not None and route.auth.path is None:
                yield (
                    f"listener[{number}].routes[{index}].auth: has no `path`, so / is requested, "
                    "which may be a public page; set the path at which the service checks logins, "
                    'such as "/oauth2/auth", or "/" if that is right'
                )


# Files -------------------------------------------------------------------------------------


def _redirecting_pages(settings: Settings) -> Iterator[str]:
    """Find error files, as HAProxy has them, whose response is a redirect."""
    for listener in settings.listeners:
        levels = (listener.error_pages, *(route.error_pages for route in listener.routes))
        pages = {page for level in levels for _, named in level for page in named if page.leads_to}
        for page in sorted(pages, key=str):
            yield (
                f"{page}: is a redirect; clients will get the error status instead, with a page"
                f" that sends browsers to {page.leads_to}"
            )


def revoked_credentials(settings: Settings) -> Iterator[str]:
    """Yield a line for each credential that a node would refuse."""
    with suppress(ValueError):  # The loader reports unreadable files.
        files = [CredentialFile.read(*each) for each in credential_paths(settings)]
        revoked = known_revoked(settings)
        yield from (why_refused(each) for each in files if (each.kind, each.digest) in revoked)


def exposed_secrets(settings: Settings, file: Path) -> Iterator[str]:
    """Yield a line for each file with a secret that all users of the machine may read.

    `file` is the configuration file that the settings are from. These are not faults, as in a
    container the node may be the only user. Checks the modes of the files and not their content.
    """
    for path in dict.fromkeys(_secret_files(settings, file)):
        if path.stat().st_mode & stat.S_IROTH:
            yield f"{path}: holds a secret, but is world-readable; run `chmod o-r` on it"


def _secret_files(settings: Settings, file: Path) -> Iterator[Path]:
    if settings.admin.token_file is not None:
        yield settings.admin.token_file
    yield from (each.token_file for each in settings.admin.tokens)
    if settings.kubernetes is not None and settings.kubernetes.token_file is not None:
        yield settings.kubernetes.token_file
    clients = settings.redis_clients
    if clients is not None and clients.password_file is not None:
        yield clients.password_file
    for port in filter(None, (settings.admin.tls, clients.tls if clients else None)):
        yield from filter(None, (port.key, port.issuer_file))
    if (cluster := settings.cluster) is not None:
        own = settings.node.own_file
        is_in_own = own is not None and b"secrets" in own.read_bytes()
        yield cluster.secrets_file or (own if own is not None and is_in_own else file)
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
        yield from (each.credentials_file for each in listener.parents if each.credentials_file)
        if listener.users_file is not None:
            yield listener.users_file
        yield from (route.users_file for route in listener.routes if route.users_file)
    for pool in settings.pools.values():
        if pool.tls is not None and pool.tls.key is not None:
            yield pool.tls.key
    if (webhook := settings.webhook) is not None:  # A node starts without these files.
        named = webhook.url_file, webhook.authorization_file
        yield from (path for path in named if path and os.path.exists(path))


def refused_certificates(settings: Settings, *, with_guesses: bool = False) -> Iterator[str]:
    """Yield a line for each certificate that peers will refuse; see `certificate_advice`."""
    if any(each.content is not register.Content.TOKEN for each in register.files_in(settings)):
        from meshlb.config.certificates import (
            certificate_advice,  # Many nodes have no certificates.
        )

        yield from certificate_advice.warnings(settings, with_guesses=with_guesses)


def ageing_certificates(settings: Settings, now: datetime) -> Iterator[str]:
    """Yield a line for each certificate that has expired, is not valid yet, or expires soon.

    This includes CAs, revocation lists and tokens, and lists that cannot be used.
    """
    facts = register.read_facts(settings, register.files_of(settings))
    yield from map(str, trust_warnings((f for f in facts if not isinstance(f, Lifetime)), now))
    yield from filter(None, (each.warning(now) for each in facts if isinstance(each, Lifetime)))
