"""Converts the backends of nginx into pools: those of an `upstream`, or the one in `proxy_pass`.

This covers `server`, balancing, `sticky` and TLS. `HttpBlock` keeps the pools of one `http` block.

`HttpBlock.pool_for` makes each pool at its first use. `rules` are the pool's sticky rules. Its
`old_proxy` describes nginx's hash or cookie, so that meshlb can *follow* it: existing clients keep
their backends after the migration. A *note* tells the user about a setting that is not converted.
"""

import hashlib
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.config.schema.tls import VERIFY_DEPTH_MAX
from meshlb.foreign_config.addresses import address_fault, backend_address, note_hidden_socket
from meshlb.foreign_config.draft import (
    HASHED_TTL_S,
    Draft,
    Options,
    PoolDraft,
    cookie_domain,
    fits,
    parse_number,
)
from meshlb.foreign_config.nginx.checks import HealthChecks
from meshlb.foreign_config.nginx.conditions import written_in
from meshlb.foreign_config.nginx.directives import Loss, instead_of
from meshlb.foreign_config.nginx.key_variables import RequestVariables, UpstreamKeys
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.no_effect import has_no_effect
from meshlb.foreign_config.notes import KNOWN_BY, NO_COUNTERPART, SAME_NAME, Notes
from meshlb.foreign_config.old_proxy import NOT_KEPT, SEVERAL_ADDRESSES, follow_cookie, list_servers
from meshlb.foreign_config.routing.limits import limit_connections, start_slowly, zones_of
from meshlb.foreign_config.session_keys import Keys, hash_url, rules_for
from meshlb.foreign_config.source import SourceKind, SourceLine
from meshlb.model import Address, UnixAddress

_SERVER_FLAGS: Final = frozenset(("backup", "max_conns", "route", "slow_start", "weight"))
"""The flags of a `server` that are carried over."""

_FLAGS: Final = frozenset(("cookie", "httponly", "no_fallback", "secure"))
_TIME: Final = re.compile(r"(\d{1,10})(ms|[smhdwMy]?)", re.ASCII)
_SECONDS: Final = {
    "ms": 1e-3,
    "": 1.0,
    "s": 1.0,
    "m": 60.0,
    "h": 3_600.0,
    "d": 86_400.0,
    "w": 604_800.0,
    "M": 2_592_000.0,
    "y": 31_536_000.0,
}
_is_sent_key = re.compile(r"\$(arg|cookie|http)_\w+").fullmatch
_is_literal = re.compile(r"[\d.]+:\d+|\[.*|unix:.*").fullmatch


def seconds_of(text: str) -> float | None:
    """Return the seconds in a time such as `60`, `1h30m` or `500ms`; None if it is not a time."""
    if not text or re.sub(_TIME, "", text).strip():
        return None
    return sum(int(number) * _SECONDS[unit] for number, unit in _TIME.findall(text))


def add_upstream(draft: Draft, upstream: Directive, keys: UpstreamKeys) -> PoolDraft:
    """Add the pool for an `upstream` block."""
    name = upstream.words[0] if upstream.words else "upstream"
    pool = draft.add_pool(upstream.place, name, f"upstream {name}")
    servers = [_add_server(draft, pool, server) for server in upstream.all("server")]
    if "max_connections" in pool.options:
        for server in upstream.all("server"):
            if "backup" in server.words:
                draft.notes.about(
                    server,
                    "meshlb uses a backup only if all other backends are down, and not if they "
                    "are full",
                )
    rules: list[Options] = []
    # `sticky` finds the backend of a known client; the other methods choose one for a new client.
    for directive in sorted(upstream.block or (), key=lambda each: each.name != "sticky"):
        _read_method(draft, pool, directive, rules, partial(keys.keys_of, name))
    _follow_nginx(draft.notes, pool, upstream, [*filter(None, servers)], rules)
    # A cookie without `expires` is valid until the browser is closed.
    pool.stick([{"ttl": HASHED_TTL_S, **rule} for rule in rules])
    if rules and not any(upstream.all("sticky")):
        for row in pool.backends:
            # Clients that a hash distributes return to their backend as soon as it is up.
            if "backup" in row.options:
                row.options["sticky"] = False
    return pool


def _follow_nginx(
    notes: Notes, pool: PoolDraft, upstream: Directive, servers: list[Options], rules: list[Options]
) -> None:
    """Write the pool's `old_proxy`, or a note that clients change their backends."""
    for method in upstream.block or () if rules else ():
        if old_hash := _old_hash(method, rules):
            pool.options.setdefault("old_proxy", {}).update(old_hash)
            for row in pool.backends:
                if not _is_literal(row.options["address"]):
                    notes.add(row.place, f"server {row.options['address']}", SEVERAL_ADDRESSES)
        elif method.name == "sticky" and rules[0]["by"] == "cookie" and "name" in rules[0]:
            # The third-party `sticky` module (no `cookie` argument) computes other values.
            values = [each["cookie"] for each in servers if method.words[:1] == ("cookie",)]
            flags = [each for each in method.words[2:] if not each.startswith("expires=")]
            flags += [f"Max-Age={rules[0]['ttl']:.0f}"] if "ttl" in rules[0] else []
            attributes = "; ".join(each for each in flags if "$" not in each) or "Path=/"
            if not follow_cookie(pool, rules[0], values, part="whole", attributes=attributes):
                notes.about(method, NOT_KEPT)
        elif method.name in ("hash", "sticky") and servers[1:]:
            notes.about(method, NOT_KEPT)
    list_servers(pool, servers)


def _old_hash(method: Directive, rules: list[Options]) -> Options:
    """Return the options of `old_proxy` that follow a hash; nothing if none can."""
    match (method.name, *method.words):
        case ("ip_hash",):
            return {"hash": "nginx"}
        case ("hash", "$remote_addr", "consistent"):
            return {"hash": "nginx-consistent"}
        case ("hash", "$binary_remote_addr", "consistent"):
            return {"hash": "nginx-consistent", "hash_of": "binary-address"}
        case ("hash", key, "consistent") if _is_sent_key(key):
            name, *others = {rule.get("name", "").lower() for rule in rules}
            if not others and fits("pool.*.sticky.*.name", name):
                return {"hash": "nginx-consistent", "hash_of": "key"}
    return {}


def add_address(draft: Draft, place: SourceLine, text: str, port: int) -> PoolDraft | None:
    """Add the pool for one address; return None if the address is invalid."""
    address = backend_address(text, port)
    if address is None:
        return None
    note_hidden_socket(draft.notes, place, address)
    name = _name_of(address)
    pool = draft.add_pool(place, name or f"{address.host}-{address.port}", f"proxy_pass to {text}")
    pool.add_backend(place, address, name=name)
    return pool


def _name_of(address: Address) -> str:
    """Return the name of a backend on a Unix socket, from its file; empty for other backends."""
    return Path(address.path).stem if isinstance(address, UnixAddress) else ""


def _add_server(draft: Draft, pool: PoolDraft, server: Directive) -> Options | None:
    """Add a backend; return the server for `list_servers`, unless it is an unused backup."""
    text, *flags = server.words or ("",)
    given = dict(flag.partition("=")[::2] for flag in flags)
    address = backend_address(text, 80)
    why = ""
    weight = parse_number(given.get("weight", ""))
    if address is None:
        why = address_fault(text)
    elif "down" in given:
        why = "is marked as down in the old file; left out"
    if why or address is None:
        draft.notes.about(server, why)
        # A placeholder keeps the positions of the other servers in nginx's hash.
        gap = {"name": "left-out", "cookie": "left-out", "weight": weight or 1}
        return None if "backup" in given else gap
    note_hidden_socket(draft.notes, server.place, address)
    for flag in given:
        if flag not in _SERVER_FLAGS and not has_no_effect(SourceKind.NGINX, f"server: {flag}"):
            draft.notes.add(server.place, f"{flag} of a server", NO_COUNTERPART)
    options: Options = {"backup": True} if "backup" in given else {}
    if weight is not None:
        options["weight"] = weight
    pool.add_backend(server.place, address, name=_name_of(address), **options)
    limit_connections(draft.notes, pool, server.place, given.get("max_conns", ""))
    start_slowly(draft.notes, pool, server.place, seconds_of(given.get("slow_start", "0")))
    if "max_connections" in pool.options:
        pool.options.setdefault("queue_timeout", 0.0)
    digest = hashlib.md5(str(address).encode(), usedforsecurity=False).hexdigest()
    cookie = given.get("route", digest if _is_literal(str(address)) else "")
    return {**pool.backends[-1].options, "cookie": cookie, "spelled": text}


def _read_method(
    draft: Draft,
    pool: PoolDraft,
    directive: Directive,
    rules: list[Options],
    keys_of: Callable[[str], Keys],
) -> None:
    """Read a directive of an `upstream` that is not a `server`."""
    words = directive.words
    found = list[Options]()
    match (directive.name, *words):
        case ("least_conn" | "least_time" | "fair", *_):
            pool.options["balance"] = "least-connections"
            return
        case ("ip_hash",):
            found = [{"by": "source-ip", "ipv4_prefix": 24}]
        case ("hash", key, *_):
            if hash_url(pool, keys := keys_of(key), directive, draft.notes, rules):
                return
            found = rules_for(keys, HASHED_TTL_S, directive, draft.notes, rules)
        case ("sticky", "route", *variables):
            found = next(filter(None, map(_of_one_client, variables)), [])
        case ("sticky", "learn", *flags):
            given = dict(flag.partition("=")[::2] for flag in flags)
            timeout = seconds_of(given.get("timeout", "")) or 600.0
            found = _of_one_client(given.get("lookup", ""), timeout)
            created = given.get("create", "").lower().replace("$upstream_", "$")
            if found and created != given["lookup"].lower().replace("$arg_", "$cookie_"):
                draft.notes.unsticks(directive, SAME_NAME)
        case ("sticky", *flags):
            found = [_cookie(flags)]
            if any(flag.startswith("path=") and flag != "path=/" for flag in flags):
                draft.notes.about(directive, "the cookie is valid for all paths of its host")
            if "$" in directive.text or "expires=max" in flags:
                instead = "variables and `expires=max` are left out: see the options of `sticky`"
                draft.notes.about(directive, instead)
        case ("queue", _, *flags):
            given = dict(flag.partition("=")[::2] for flag in flags)
            pool.options["queue_timeout"] = seconds_of(given.get("timeout", "")) or 60.0
            return
        case (name, *_) if name == "server" or has_no_effect(SourceKind.NGINX, directive.text):
            return
        case _:
            draft.notes.about(directive, instead_of(directive))
            return
    if not found:
        draft.notes.about(directive, KNOWN_BY)
        return
    rules += found
    if directive.name != "sticky":
        pool.options["balance"] = "rendezvous"


def _of_one_client(variable: str, ttl: float = HASHED_TTL_S) -> list[Options]:
    """Return the rules for a built-in variable that has a session's id; empty for any other."""
    keys = RequestVariables({}).keys_of(variable)
    return [key.rule(ttl) for key in keys if not (key.note or key.hash_by)]


def _cookie(flags: list[str]) -> Options:
    """Return the rule for `sticky cookie NAME expires=1h`, or the module's `sticky name=NAME`."""
    given = dict(flag.partition("=")[::2] for flag in flags)
    rule: Options = {"by": "cookie"}
    bare = [flag for flag in flags if "=" not in flag and flag not in _FLAGS]
    if name := given.get("name") or "".join(bare[:1]):
        rule["name"] = name
    if (expires := seconds_of(given.get("expires", ""))) is not None:
        rule |= {"ttl": expires, "persistent": True}
    if (same_site := given.get("samesite", "").lower()) in ("lax", "strict", "none"):
        rule["same_site"] = same_site
    return {**rule, **cookie_domain(given.get("domain", ""))}


def tls_to_backends(
    scope: Scope,
    module: str,
    upstream: str,
    directory: Path,
    notes: Notes,
    *,
    is_snippet: bool = False,
) -> Options:
    """Return the `tls` of a pool; as in nginx, backends are only verified if the file says so.

    `module` is the prefix of the directives, `proxy_` or `grpc_`. Certificates need to have the
    name of the `upstream` if no other name is given.
    """
    verifies = scope.value(f"{module}ssl_verify") == "on"
    tls: Options = {"verify": verifies}
    authority = scope.last(f"{module}ssl_trusted_certificate")
    if verifies and authority is not None:
        tls["ca"] = str(directory / authority.value)
        if not is_snippet and not os.path.isfile(tls["ca"]):
            notes.about(authority, "found no such file; put it there, and import again")
    if (crl := scope.last(f"{module}ssl_crl")) is not None and verifies:
        notes.about(crl, "meshlb also accepts revoked certificates from backends", exposes=True)
    name = scope.value(f"{module}ssl_name") or upstream
    is_used = verifies or scope.value(f"{module}ssl_server_name") == "on"
    if name in ("$host", "$http_host", "$ssl_server_name") and module == "proxy_":
        tls["use_request_host"] = True
    elif is_used and fits("pool.*.tls.server_name", host := re.sub(r":\d+\Z", "", name)):
        tls["server_name"] = host
    elif is_used and name != "$proxy_host":
        for each in scope.peek(f"{module}ssl_name"):
            notes.about(each, "expected a fixed name: set `server_name` in `tls` of the pool")
    cert, key = (scope.value(f"{module}ssl_certificate{each}") for each in ("", "_key"))
    if cert and key:
        tls |= {"cert": str(directory / cert), "key": str(directory / key)}
    return tls


def demands_on_clients(scope: Scope, directory: Path) -> Options:
    """Return the options of `tls` by which a server asks its clients for certificates."""
    mode = scope.value("ssl_verify_client")
    if mode not in ("on", "optional"):
        return {}
    authority = scope.value("ssl_client_certificate") or scope.value("ssl_trusted_certificate")
    demands: Options = {"client_ca": str(directory / authority)}
    if mode == "optional":
        demands["client_verify"] = mode
    if (depth := parse_number(scope.value("ssl_verify_depth") or "1")) is not None:
        demands["client_verify_depth"] = min(depth, VERIFY_DEPTH_MAX)
    if revoked := scope.value("ssl_crl"):
        demands["client_crl"] = str(directory / revoked)
    return demands


def tls_versions(scope: Scope, notes: Notes) -> Options:
    """Return the `min_version` of a server, and note what else its handshakes lose."""
    for each in scope.group("ssl_verify_client"):
        if each.value == "optional_no_ca":
            instead = "meshlb asks only for certificates that it verifies: see `client_ca` in `tls`"
            notes.add(each.place, each.name, instead)
    lines = scope.group("ssl_protocols")
    versions = {word for each in lines for word in each.words}
    if versions & {"SSLv3", "TLSv1", "TLSv1.1"}:
        notes.add(lines[0].place, "ssl_protocols", "clients need at least TLS 1.2")
    return {"min_version": "1.3"} if versions & {"TLSv1.2", "TLSv1.3"} == {"TLSv1.3"} else {}


class HttpBlock:
    """What all servers of an `http` block have in common.

    Attributes:
        notes: receives the notes.
        defaults: receives the defaults of nginx that differ in meshlb.
        directory: the folder to which file names are relative.
        upstreams: the `upstream` blocks by name.
        losses: the lost access rules of the place that is being read.
        written: the variables that modules and named groups set outside of servers.
        zones: the limits to which `limit_req` refers.
        is_snippet: the block is only the frame around a snippet of an Ingress. Its author must
            not make the node look at any path.
    """

    def __init__(self, draft: Draft, http: Directive, directory: Path) -> None:
        """Read the block; `draft` gets each pool once a server passes requests on to it."""
        self.notes = draft.notes
        self.defaults = draft.defaults
        self.directory = directory
        self.is_snippet = draft.is_part
        self.upstreams = {each.value: each for each in http.all("upstream")}
        self.losses: list[Loss] = []
        self.written = frozenset(written_in(http))
        self.zones = zones_of(http)
        self._draft = draft
        self._keys = UpstreamKeys(http)
        self._checks = HealthChecks(http, draft.notes)
        self._pools: dict[str, PoolDraft | None] = {}

    def tls_for(self, scope: Scope, module: str, host: str) -> Options:
        """Return the TLS options for backends that `proxy_pass` or `grpc_pass` names."""
        name = host if host in self.upstreams else ""
        return tls_to_backends(
            scope, module, name, self.directory, self.notes, is_snippet=self.is_snippet
        )

    def pool_for(
        self, place: SourceLine, host: str, tls: Options | None, *, http2: bool
    ) -> PoolDraft | None:
        """Return the pool that `proxy_pass` or `grpc_pass` names; None if its host is invalid."""
        key = f"{host} {http2} {tls}"
        if key not in self._pools:
            if host in self.upstreams:
                pool: PoolDraft | None = add_upstream(self._draft, self.upstreams[host], self._keys)
            else:
                pool = add_address(self._draft, place, host, 80 if tls is None else 443)
            if pool is not None and tls is not None:
                pool.options["tls"] = tls
            if pool is not None and http2:
                pool.options["protocol"] = "h2"
            self._checks.carry_over(host, pool)
            self._pools[key] = pool
        return self._pools[key]

    def lose(self, line: Directive, instead: str) -> None:
        """Record an unconverted access rule, so that the requests it covers are refused."""
        self.losses.append(Loss(line, instead))
