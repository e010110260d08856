"""Converts the backends of nginx into pools: those of an `upstream`, or the one in `proxy_pass`.

This covers `server`, balancing, `sticky` and TLS. `HttpBlock` keeps the pools of one `http` block,
and `HttpBlock.pool_for` makes each pool at its first use.

A pool's `old_proxy` option describes nginx's hash or cookie, so that meshlb can reproduce nginx's
choice, and existing clients keep their backends after the migration. Settings that are not
converted become notes for the user.
"""

import hashlib
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import sole_variable, variables_in
from meshlb.foreign_syntax.source import SourceKind, SourceLine
from meshlb.migration.addresses import (
    backend_address,
    invalid_address_advice,
    note_hidden_socket,
)
from meshlb.migration.draft import (
    HASHED_TTL_S,
    Draft,
    Options,
    PoolDraft,
    cookie_domain,
    is_valid_option,
    parse_number,
)
from meshlb.migration.nginx.checks import HealthChecks
from meshlb.migration.nginx.conditions import module_variables_in
from meshlb.migration.nginx.directives import LostAccessRule, advice_for
from meshlb.migration.nginx.key_variables import RequestVariables, UpstreamKeys
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.no_effect import has_no_effect
from meshlb.migration.notes import (
    HARMLESS,
    NO_COUNTERPART,
    SAME_KEY_NAME_ADVICE,
    SUPPORTED_KEYS_ADVICE,
    Notes,
)
from meshlb.migration.old_proxy import (
    SESSIONS_MOVE_ADVICE,
    SEVERAL_ADDRESSES_ADVICE,
    adopt_old_cookie,
    set_old_servers,
)
from meshlb.migration.routing.limits import limit_connections, limits_by_zone, set_slow_start
from meshlb.migration.session_keys import Keys, convert_url_hash, sticky_rules_for
from meshlb.model import Address, UnixAddress

_SERVER_FLAGS: Final = frozenset(("backup", "max_conns", "route", "slow_start", "weight"))
"""The flags of a `server` that are carried over."""

_FAILURES_ADVICE: Final = (
    f"probes take backends down; to count failed requests too, set `health.failures`{HARMLESS}"
)

_BALANCING_DIRECTIVES: Final = ("fair", "hash", "ip_hash", "least_conn", "queue", "sticky")

_HOSTS: Final = frozenset(("host", "http_host", "ssl_server_name"))
"""The variables that have the requested host."""

_STICKY_FLAGS: Final = frozenset(("cookie", "httponly", "no_fallback", "secure"))
"""The words in `sticky` that have no `=`, and yet are not the cookie's name."""
_TIME: Final = re.compile(r"(\d{1,10})(ms|[smhdwMy]?)", re.ASCII)
_SECONDS_PER_UNIT: Final = {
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
_is_request_field = re.compile(r"\$(arg|cookie|http)_\w+").fullmatch
"""Matches a variable that is a query parameter, a cookie or a header of the request."""
_is_literal_address = re.compile(r"[\d.]+:\d+|\[.*|unix:.*").fullmatch
"""Matches a backend's address that is an IP address or a Unix socket, and not a host name."""


def seconds_of(text: str) -> float | None:
    """Return the seconds in a time such as `60`, `1h30m` or `500ms`; None if it is not a time."""
    if not text or re.sub(_TIME, "", text).strip():
        return None
    return sum(int(number) * _SECONDS_PER_UNIT[unit] for number, unit in _TIME.findall(text))


def add_upstream(draft: Draft, upstream: Directive, keys: UpstreamKeys) -> PoolDraft:
    """Add the pool for an `upstream` block; `keys` finds where its hash key comes from."""
    name = upstream.words[0] if upstream.words else "upstream"
    pool = draft.add_pool(upstream.place, name, f"upstream {name}")
    servers = [_add_server(draft, pool, server) for server in upstream.find_all("server")]
    if "max_connections" in pool.options:
        for server in upstream.find_all("server"):
            if "backup" in server.words:
                draft.notes.add_for_line(
                    server,
                    "meshlb uses a backup only if all other backends are down, and not if they "
                    "are full",
                )

    sticky_rules: list[Options] = []
    # `sticky` finds the backend of a known client; the other methods choose one for a new client.
    for directive in sorted(upstream.block or (), key=lambda child: child.name != "sticky"):
        _read_upstream_directive(draft, pool, directive, sticky_rules, partial(keys.keys_of, name))
    scope = Scope((upstream,))
    for directive in scope.use_own(*_BALANCING_DIRECTIVES):
        scope.usage.report_left_over(directive, draft, None)
    _set_old_proxy(draft.notes, pool, upstream, [*filter(None, servers)], sticky_rules)

    # A cookie without `expires` is valid until the browser is closed, so a rule without a `ttl`
    # gets a long one.
    pool.set_sticky_rules([{"ttl": HASHED_TTL_S, **rule} for rule in sticky_rules])
    if sticky_rules and not any(upstream.find_all("sticky")):
        for backend in pool.backends:
            # With a hash, nginx's clients leave a backup as soon as their backend is up again.
            if "backup" in backend.options:
                # No session is then bound to this backend.
                backend.options["sticky"] = False
    return pool


def _set_old_proxy(
    notes: Notes, pool: PoolDraft, upstream: Directive, servers: list[Options], rules: list[Options]
) -> None:
    """Describe nginx's hash or cookie in the pool's `old_proxy`, so that clients stay put.

    Where that is impossible, a note says that clients change their backends. `servers` are the
    results of `_add_server`, and `rules` are the pool's sticky rules.
    """
    directives = (upstream.block or ()) if rules else ()
    for directive in directives:
        if old_hash := _old_hash_options(directive, rules):
            pool.options.setdefault("old_proxy", {}).update(old_hash)
            for backend in pool.backends:
                if not _is_literal_address(backend.options["address"]):
                    notes.add(
                        backend.place,
                        f"server {backend.options['address']}",
                        SEVERAL_ADDRESSES_ADVICE,
                    )
        elif directive.name == "sticky" and rules[0]["by"] == "cookie" and "name" in rules[0]:
            # The third-party `sticky` module (no `cookie` argument) computes other values.
            cookie_values = [
                server["cookie"] for server in servers if directive.words[:1] == ("cookie",)
            ]
            flags = [flag for flag in directive.words[2:] if not flag.startswith("expires=")]
            flags += [f"Max-Age={rules[0]['ttl']:.0f}"] if "ttl" in rules[0] else []
            attributes = "; ".join(flag for flag in flags if not variables_in(flag)) or "Path=/"
            if not adopt_old_cookie(
                pool, rules[0], cookie_values, part="whole", attributes=attributes
            ):
                notes.add_for_line(directive, SESSIONS_MOVE_ADVICE)
        elif directive.name in ("hash", "sticky") and servers[1:]:
            notes.add_for_line(directive, SESSIONS_MOVE_ADVICE)
    set_old_servers(pool, servers)


def _old_hash_options(directive: Directive, sticky_rules: list[Options]) -> Options:
    """Return the options of `old_proxy` that reproduce nginx's hash; empty if none can."""
    match (directive.name, *directive.words):
        case ("ip_hash",):
            return {"hash": "nginx"}
        case ("hash", "$remote_addr", "consistent"):
            return {"hash": "nginx-consistent"}
        case ("hash", "$binary_remote_addr", "consistent"):
            return {"hash": "nginx-consistent", "hash_of": "binary-address"}
        case ("hash", key, "consistent") if _is_request_field(key):
            # The sticky rules must all read the same name, whatever its spelling.
            name, *other_names = {
                rule.get("name", "").lower().replace("-", "_") for rule in sticky_rules
            }
            if not other_names and is_valid_option("pool.*.sticky.*.name", name):
                return {"hash": "nginx-consistent", "hash_of": "key"}
    return {}


def add_single_backend_pool(
    draft: Draft, source_line: SourceLine, text: str, default_port: int
) -> PoolDraft | None:
    """Add a pool whose one backend is at the address `text`; return None if that is invalid.

    `default_port` is used if the address has none.
    """
    address = backend_address(text, default_port)
    if address is None:
        return None
    note_hidden_socket(draft.notes, source_line, address)
    name = _unix_socket_name(address)
    pool = draft.add_pool(
        source_line, name or f"{address.host}-{address.port}", f"proxy_pass to {text}"
    )
    pool.add_backend(source_line, address, name=name)
    return pool


def _unix_socket_name(address: Address) -> str:
    """Return the name of a backend on a Unix socket, from its file; empty for other backends."""
    return Path(address.path).stem if isinstance(address, UnixAddress) else ""


def _add_server(draft: Draft, pool: PoolDraft, server: Directive) -> Options | None:
    """Add the backend for a `server` of an upstream, and return its entry for `set_old_servers`.

    A server that is invalid or marked `down` is left out with a note. Its entry is then a
    placeholder, or None if it is a backup.
    """
    text, *flags = server.words or ("",)
    parameters = dict(flag.partition("=")[::2] for flag in flags)  # `name=value`, or a bare name.
    address = backend_address(text, 80)
    omission_reason = ""
    weight = parse_number(parameters.get("weight", ""))
    if address is None:
        omission_reason = invalid_address_advice(text)
    elif "down" in parameters:
        omission_reason = "is marked as down in the old file; left out"
    if omission_reason or address is None:
        draft.notes.add_for_line(server, omission_reason)
        # A placeholder keeps the positions of the other servers in nginx's hash.
        placeholder = {"name": "left-out", "cookie": "left-out", "weight": weight or 1}
        return None if "backup" in parameters else placeholder

    note_hidden_socket(draft.notes, server.place, address)
    for flag in parameters:
        if flag in ("fail_timeout", "max_fails"):
            draft.notes.add(server.place, f"{flag} of a server", _FAILURES_ADVICE)
        elif flag not in _SERVER_FLAGS and not has_no_effect(SourceKind.NGINX, f"server: {flag}"):
            draft.notes.add(server.place, f"{flag} of a server", NO_COUNTERPART)
    options: Options = {"backup": True} if "backup" in parameters else {}
    if weight is not None:
        options["weight"] = weight
    pool.add_backend(server.place, address, name=_unix_socket_name(address), **options)
    limit_connections(draft.notes, pool, server.place, parameters.get("max_conns", ""))
    set_slow_start(draft.notes, pool, server.place, seconds_of(parameters.get("slow_start", "0")))
    if "max_connections" in pool.options:
        pool.options.setdefault("queue_timeout", 0.0)  # nginx queues nothing without `queue`.

    # In nginx's sticky cookie, a server is its `route`, or else the MD5 of its IP address and port.
    digest = hashlib.md5(str(address).encode(), usedforsecurity=False).hexdigest()
    # `spelled`, below, is the address as written, on which nginx's consistent hash depends.
    cookie = parameters.get("route", digest if _is_literal_address(str(address)) else "")
    return {**pool.backends[-1].options, "cookie": cookie, "spelled": text}


def _read_upstream_directive(
    draft: Draft,
    pool: PoolDraft,
    directive: Directive,
    sticky_rules: list[Options],
    keys_of: Callable[[str], Keys],
) -> None:
    """Convert a directive of an `upstream` other than `server`, such as a balancing method.

    New rules are appended to `sticky_rules`. `keys_of` returns the parts of a request from which a
    hash key comes.
    """
    words = directive.words
    new_rules = list[Options]()
    match (directive.name, *words):
        case ("least_conn" | "least_time" | "fair", *_):
            pool.options["balance"] = "least-connections"
            return
        case ("ip_hash",):
            # `ip_hash` uses the first three bytes of an IPv4 address.
            new_rules = [{"by": "source-ip", "ipv4_prefix": 24}]
        case ("hash", key, *_):
            # A hash of just the URL or the path needs no sticky rule.
            if convert_url_hash(pool, keys := keys_of(key), directive, draft.notes, sticky_rules):
                return
            new_rules = sticky_rules_for(keys, HASHED_TTL_S, directive, draft.notes, sticky_rules)
        case ("sticky", "route", *variables):
            new_rules = next(filter(None, map(_session_id_rules, variables)), [])
        case ("sticky", "learn", *flags):
            parameters = dict(flag.partition("=")[::2] for flag in flags)
            timeout = seconds_of(parameters.get("timeout", "")) or 600.0  # nginx's default.
            new_rules = _session_id_rules(parameters.get("lookup", ""), timeout)
            # `create=$upstream_cookie_id` has to name the same thing as `lookup=$cookie_id`.
            created = parameters.get("create", "").lower().replace("$upstream_", "$")
            if new_rules and created != parameters["lookup"].lower().replace("$arg_", "$cookie_"):
                draft.notes.add_not_sticky(directive, SAME_KEY_NAME_ADVICE)
        case ("sticky", *flags):
            new_rules = [_cookie_rule(flags)]
            if any(flag.startswith("path=") and flag != "path=/" for flag in flags):
                draft.notes.add_for_line(directive, "the cookie is valid for all paths of its host")
            if variables_in(directive.text) or "expires=max" in flags:
                advice = "variables and `expires=max` are left out: see the options of `sticky`"
                draft.notes.add_for_line(directive, advice)
        case ("queue", _, *flags):
            parameters = dict(flag.partition("=")[::2] for flag in flags)
            # nginx's default is a minute.
            pool.options["queue_timeout"] = seconds_of(parameters.get("timeout", "")) or 60.0
            return
        case (name, *_) if name == "server" or has_no_effect(SourceKind.NGINX, directive.text):
            return
        case _:
            draft.notes.add_for_line(directive, advice_for(directive))
            return

    if not new_rules:
        draft.notes.add_for_line(directive, SUPPORTED_KEYS_ADVICE)
        return
    sticky_rules += new_rules
    if directive.name != "sticky":
        pool.options["balance"] = "rendezvous"


def _session_id_rules(variable: str, ttl: float = HASHED_TTL_S) -> list[Options]:
    """Return the sticky rules that read a session's id from a built-in variable.

    The result is empty if no rule can read that variable exactly.
    """
    # A key has a `note` if a rule would differ from nginx, and `hash_by` if it is the URL or the
    # path.
    keys = RequestVariables({}).keys_of(variable)
    return [key.rule(ttl) for key in keys if not (key.note or key.hash_by)]


def _cookie_rule(flags: list[str]) -> Options:
    """Return the rule for `sticky cookie NAME expires=1h`, or the module's `sticky name=NAME`."""
    parameters = dict(flag.partition("=")[::2] for flag in flags)
    rule: Options = {"by": "cookie"}
    bare_words = [flag for flag in flags if "=" not in flag and flag not in _STICKY_FLAGS]
    if name := parameters.get("name") or "".join(bare_words[:1]):
        rule["name"] = name
    if (expires := seconds_of(parameters.get("expires", ""))) is not None:
        rule |= {"ttl": expires, "persistent": True}
    if (same_site := parameters.get("samesite", "").lower()) in ("lax", "strict", "none"):
        rule["same_site"] = same_site
    return {**rule, **cookie_domain(parameters.get("domain", ""))}


def tls_to_backends(
    scope: Scope,
    module: str,
    upstream: str,
    directory: Path,
    notes: Notes,
) -> Options:
    """Return the `tls` of a pool; as in nginx, backends are only verified if the file says so.

    Args:
        module: the prefix of the directives, `proxy_` or `grpc_`.
        upstream: the name that certificates need to have if `ssl_name` gives no other.
        directory: the folder to which file names are relative.
    """
    verifies = scope.use_value(f"{module}ssl_verify") == "on"
    tls: Options = {"verify": verifies}
    authority = scope.use_last(f"{module}ssl_trusted_certificate")
    if verifies and authority is not None:
        tls["ca"] = str(directory / authority.value)
        if not os.path.isfile(tls["ca"]):
            notes.add_for_line(authority, "found no such file; put it there, and import again")
    if not verifies:
        scope.use_last(f"{module}ssl_crl")  # Otherwise it is a lost access rule.

    # nginx uses this name to verify the certificate, and for SNI.
    name = scope.use_value(f"{module}ssl_name")
    if name in ("", "$proxy_host"):  # That variable is the default.
        name = upstream
    uses_name = verifies or scope.use_value(f"{module}ssl_server_name") == "on"
    # `use_request_host` sends the `Host` that the backend gets.
    sends_host = any(
        header.value.lower() == "host" and _HOSTS & {*variables_in(header.text)}
        for header in scope.peek("proxy_set_header")
    )
    if uses_name and sole_variable(name) in _HOSTS and sends_host and module == "proxy_":
        tls["use_request_host"] = True
    elif uses_name and is_valid_option(
        "pool.*.tls.server_name", host := re.sub(r":\d+\Z", "", name)
    ):
        tls["server_name"] = host
    elif uses_name and name:
        for directive in scope.peek(f"{module}ssl_name"):
            notes.add_for_line(
                directive, "expected a fixed name: set `server_name` in `tls` of the pool"
            )

    cert, key = (scope.use_value(f"{module}ssl_certificate{suffix}") for suffix in ("", "_key"))
    if cert and key:
        tls |= {"cert": str(directory / cert), "key": str(directory / key)}
    return tls


def client_verification_options(scope: Scope, directory: Path) -> Options:
    """Return the options of `tls` by which a server asks its clients for certificates."""
    mode = scope.use_value("ssl_verify_client")
    if mode not in ("on", "optional"):
        return {}
    authority = scope.use_value("ssl_client_certificate") or scope.use_value(
        "ssl_trusted_certificate"
    )
    options: Options = {"client_ca": str(directory / authority)}
    if mode == "optional":
        options["client_verify"] = mode
    if (depth := parse_number(scope.use_value("ssl_verify_depth") or "1")) is not None:
        options["client_verify_depth"] = depth
    if crl_file := scope.use_value("ssl_crl"):
        options["client_crl"] = str(directory / crl_file)
    return options


def tls_version_options(scope: Scope, notes: Notes) -> Options:
    """Return the `min_version` option for a server, if it allows only TLS 1.3.

    Also note what meshlb does not have: `optional_no_ca`, a second file with the CAs of clients,
    and the versions before 1.2.
    """
    for directive in scope.use_all("ssl_verify_client"):
        if directive.value.lower() == "optional_no_ca":
            advice = "meshlb asks only for certificates that it verifies: see `client_ca` in `tls`"
            notes.add(directive.place, directive.name, advice)
    if scope.use_value("ssl_verify_client") in ("on", "optional"):
        client_ca = scope.use_value("ssl_client_certificate")
        for directive in scope.peek("ssl_trusted_certificate"):
            if client_ca and directive.value != client_ca:
                advice = f"if clients have certificates from these CAs, add them to {client_ca}"
                notes.add_for_line(directive, advice)
    protocol_directives = scope.use_all("ssl_protocols")
    versions = {word.lower() for directive in protocol_directives for word in directive.words}
    if versions & {"sslv3", "tlsv1", "tlsv1.1"}:
        notes.add(protocol_directives[0].place, "ssl_protocols", "clients need at least TLS 1.2")
    only_tls13 = versions & {"tlsv1.2", "tlsv1.3"} == {"tlsv1.3"}
    return {"min_version": "1.3"} if only_tls13 else {}


class HttpBlock:
    """The state that all servers of an `http` block share while they are converted.

    Attributes:
        notes: receives the notes for the user on what is not converted.
        defaults: receives the defaults of nginx that differ in meshlb.
        directory: the folder to which file names are relative.
        upstreams: the `upstream` blocks by name.
        maps: the `geo` and `map` blocks, by the lower-case name of their variable.
        lost_rules: the access rules of the current block that could not be converted, until routes
            are added that refuse their requests.
        module_variables: the variables that modules and named regex groups set outside of servers.
        zones: the rate limits of `limit_req_zone` by name, to which `limit_req` refers.
    """

    def __init__(self, draft: Draft, http: Directive, directory: Path) -> None:
        """Read the block; `draft` gets each pool once a server passes requests on to it."""
        self.notes = draft.notes
        self.defaults = draft.defaults
        self.directory = directory
        self.upstreams = {upstream.value: upstream for upstream in http.find_all("upstream")}
        self.maps = {
            sole_variable(block.words[-1]).lower(): block
            for block in http.find_all("geo", "map")
            if block.words
        }
        self.lost_rules: list[LostAccessRule] = []
        self.module_variables = frozenset(module_variables_in(http))
        self.zones = limits_by_zone(http)
        self._draft = draft
        self._upstream_names = {name.lower(): name for name in self.upstreams}  # Case is ignored.
        self._keys = UpstreamKeys(http)
        self._checks = HealthChecks(http, draft.notes)
        self._pools: dict[str, PoolDraft | None] = {}

    def tls_for(self, scope: Scope, module: str, host: str) -> Options:
        """Return the TLS options for backends that `proxy_pass` or `grpc_pass` names."""
        name = host if host.lower() in self._upstream_names else ""
        return tls_to_backends(scope, module, name, self.directory, self.notes)

    def pool_for(
        self, source_line: SourceLine, host: str, tls: Options | None, *, http2: bool
    ) -> PoolDraft | None:
        """Return the pool that `proxy_pass` or `grpc_pass` names; None if its host is invalid."""
        host = self._upstream_names.get(host.lower(), host)
        # TLS and HTTP/2 are options of a pool, so an upstream gets a pool for each combination.
        key = f"{host} {http2} {tls}"
        if key not in self._pools:
            if host in self.upstreams:
                pool: PoolDraft | None = add_upstream(self._draft, self.upstreams[host], self._keys)
            else:
                pool = add_single_backend_pool(
                    self._draft, source_line, host, 80 if tls is None else 443
                )
            if pool is not None and tls is not None:
                pool.options["tls"] = tls
            if pool is not None and http2:
                pool.options["protocol"] = "h2"
            self._checks.apply_to_pool(host, pool)
            self._pools[key] = pool
        return self._pools[key]

    def add_lost_rule(self, directive: Directive, advice: str) -> None:
        """Record an unconverted access rule, so that the requests it covers are refused."""
        self.lost_rules.append(LostAccessRule(directive, advice))
