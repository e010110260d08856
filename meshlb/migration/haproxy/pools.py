"""Converts the servers of a `backend` or `listen` section into a pool.

`add_pool` is the entry point. It reads `server`, `cookie`, `stick`, `balance`, health checks and
server time-outs. Words and server parameters that are not converted get a note for
the user. The pool's `old_proxy` describes HAProxy's cookie or hash, so that existing
clients keep their backends after the migration.

HAProxy's server is meshlb's backend. A server's `params` are the options after its address, by
name, including those that it inherits from `default-server`.
"""

import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from meshlb.config.certificates.loading import are_a_pair, read_certificates, read_key
from meshlb.core.protocols.proxy_protocol import ProxyTlv
from meshlb.migration.addresses import (
    backend_address,
    invalid_address_advice,
    note_hidden_socket,
)
from meshlb.migration.defaults import UNCHECKED_SERVER_ADVICE
from meshlb.migration.draft import (
    HASHED_TTL_S,
    Draft,
    LostRule,
    Options,
    PoolDraft,
    cookie_domain,
    is_valid_option,
    parse_number,
)
from meshlb.migration.haproxy.binds import GlobalState
from meshlb.migration.haproxy.checks import (
    ServerCheck,
    proxy_header_version,
    read_checks,
    take_check_words,
)
from meshlb.migration.haproxy.keywords import (
    SERVER_OPTIONS,
    SERVER_WITH_VALUE,
    advice_for,
    is_valid_value,
)
from meshlb.migration.haproxy.old_proxy import set_old_proxy
from meshlb.migration.haproxy.samples import AssignedValues, keys_of, values_assigned_by
from meshlb.migration.haproxy.syntax import (
    TIME,
    Line,
    Section,
    last_line,
    seconds_of,
    timeout_of,
    use_last_line,
    word_after,
)
from meshlb.migration.notes import SAME_KEY_NAME_ADVICE, Notes
from meshlb.migration.routing.limits import limit_connections, set_slow_start
from meshlb.migration.session_keys import (
    PATH,
    TARGET,
    URL_HASH_ADVICE,
    Keys,
    convert_url_hash,
    distinct_keys,
    sticky_rules_for,
)
from meshlb.model import UnixAddress
from meshlb.records import dataclass

_REQUESTED_HOST: Final = re.compile(
    r"(?:ssl_fc_sni|(?:req\.)?f?hdr\(host\))(?:,(?:lower|host_only|field\(1,:\)))*", re.IGNORECASE
)
"""Matches the values of a server's `sni` that pass on the name which the client asked for."""

_RESPONSE_KEY: Final = re.compile(
    r"(?:(?:res\.|s)?cook|(?:set-)?cookie|(?P<header>(?:res\.|s)?f?hdr))"
    r"\((?P<name>[^(),]+)(?:,-?1)?\)(?P<converters>.*)"
)
"""Matches the samples of `stick store-response` that sticky rules learn: a cookie or a header."""

_SHUTDOWN_PARAMS: Final = {
    "on-marked-down": ("shutdown-sessions", "close_when_down"),
    "on-marked-up": ("shutdown-backup-sessions", "close_backups"),
}
"""For each server parameter that closes connections: its action, and the pool's option for it."""

_CONVERTED_PARAMS: Final = """
    addr alpn backup ca-file check check-send-proxy check-ssl cookie crl-file crt enabled fall
    force-tlsv13 inter maxconn non-stick npn on-marked-down on-marked-up port proto rise send-proxy
    send-proxy-v2 send-proxy-v2-ssl send-proxy-v2-ssl-cn slowstart sni ssl ssl-min-ver verify
    verifyhost weight
"""
"""The server parameters that are converted. Any other one gets a note, unless it has no effect."""

_COOKIE_SHAPE: Final = (
    r"\S+(?: (?:dynamic|httponly|indirect|insert|nocache|postonly|prefix|preserve|rewrite|secure"
    rf"|(?:attr|domain) \S+|max(?:idle|life) {TIME}))*"
)
_BALANCE_SHAPE: Final = (
    r"uri(?: (?:path-only|whole|(?:depth|len) \d+))*|url_param \S+(?: check_post(?: \d+)?)?"
    r"|hash \S+|hdr\S+ use_domain_only|\S+"
)
"""The arguments of `cookie` and `balance` that are converted, or get a note of their own."""

_OPPOSITE_PARAMS: Final = {"disabled": "enabled", "enabled": "disabled", "stick": "non-stick"}
"""The server parameter that each of these cancels; the others do so with the prefix `no-`."""

_UNSUPPORTED_COOKIE_OPTIONS: Final = {
    "postonly": "meshlb sets the cookie in its first response to a client",
    "preserve": (
        "applications cannot end a session through this cookie, only through one of their own"
    ),
}
"""The advice for each option of `cookie` that meshlb lacks."""


def add_pool(
    draft: Draft,
    section: Section,
    lines: Sequence[Line],
    global_state: GlobalState,
    frontend_values: Sequence[AssignedValues],
) -> PoolDraft:
    """Add the pool of a `backend` or `listen` section to `draft`, and return it.

    `lines` are those of its `defaults` and its own. `frontend_values` has the variables and headers
    that each of its frontends sets.
    """
    pool = draft.add_pool(section.place, section.name, f"{section.kind} {section.name}")
    reader = _PoolReader(draft, draft.notes, pool, lines, global_state, frontend_values)
    reader.read_servers()
    reader.read_stickiness(section.name)
    reader.read_health()
    return pool


def parse_server_params(words: Sequence[str]) -> dict[str, str]:
    """Return the options after a server's address by name; flags have an empty value."""
    params: dict[str, str] = {}
    remaining_words = iter(words)
    for word in remaining_words:
        value = next(remaining_words, "") if word in SERVER_WITH_VALUE else ""
        params = _merge_params(params, {word: value})
    return params


def _merge_params(earlier: Mapping[str, str], later: Mapping[str, str]) -> dict[str, str]:
    """Return the options of both; a later option wins, but lists of `proxy-v2-options` add up."""
    # `no-check` cancels an earlier `check`, for example.
    cancelled = {_OPPOSITE_PARAMS.get(word) for word in later}
    cancelled |= {word.removeprefix("no-") for word in later if word.startswith("no-")}
    params = {word: value for word, value in earlier.items() if word not in cancelled}
    params |= later
    if (word := "proxy-v2-options") in earlier and word in later:
        params[word] = f"{earlier[word]},{later[word]}"
    return params


@dataclass(slots=True)
class _PoolReader:
    """Fills one pool from the `lines` of a section.

    Attributes:
        global_state: the settings and state of the whole configuration.
        frontend_values: the variables and headers that each of the section's frontends sets.
        has_cookies: whether any server has a `cookie` value.
        checked_servers: the servers that have `check`.
    """

    draft: Draft
    notes: Notes
    pool: PoolDraft
    lines: Sequence[Line]
    global_state: GlobalState
    frontend_values: Sequence[AssignedValues]
    has_cookies: bool = False
    checked_servers: list[ServerCheck] = field(default_factory=list)
    added_servers: list[tuple[dict[str, str], Options]] = field(default_factory=list)
    """A pair for each backend: HAProxy's parameters, with the server's name under the key "", and
    the backend's options in meshlb.
    """
    first_values: dict[str, object] = field(default_factory=dict)
    """The first server's value of each parameter for which a pool has only one value."""

    def _use_last_line(self, keywords: str, arguments: str = "") -> Line | None:
        """Return the last line that begins with `keywords`, if any; see `use_last_line`."""
        return use_last_line(self.global_state.used, self.lines, keywords, arguments)

    # Servers -------------------------------------------------------------------------------

    def read_servers(self) -> None:
        """Add a backend for each server, and read the time-outs for connecting to them."""
        default_params: dict[str, str] = {}
        servers: list[tuple[Line, dict[str, str]]] = []
        for line in self.lines:
            match line.words:
                case ("default-server", *words):
                    default_params = _merge_params(default_params, parse_server_params(words))
                # A template has a server for each address of the name; meshlb makes one backend.
                case ("server", name, host, *words) | ("server-template", name, _, host, *words):
                    params = _merge_params(default_params, parse_server_params(words))
                    servers.append((Line(line.place, ("server", name, host, *words)), params))
                case _:
                    continue
            self.global_state.used.take_all(line)  # `_read_parameters` accounts for each one.

        self._use_last_line("option allbackups")
        self._read_proxy_tlvs(servers)
        self._read_shutdown_params(servers)
        verified_lines = [line for line, params in servers if self._verifies(params)]
        if 0 < len(verified_lines) < sum("ssl" in params for _, params in servers):
            advice = (
                "a pool verifies the certificates of all its backends or of none: now all of "
                "them need a valid one"
            )
            self.notes.add_for_line(verified_lines[0], advice)

        # A pool has one transport, so keep the servers that use the most common one.
        transport_counts = Counter(_transport_of(params) for _, params in servers)
        main_transport = max(transport_counts, key=transport_counts.__getitem__, default=())
        for line, params in servers:
            if _transport_of(params) == main_transport:
                self._read_server(line, params)
            else:
                advice = (
                    "all backends of a pool must use the same protocol, and all or none TLS: "
                    "give this one its own pool"
                )
                self.notes.add_for_line(line, f"{advice}; left out")
        self._move_proxy_protocol_to_pool()
        if (seconds := timeout_of(self.lines, "connect")) is not None:
            self.pool.options["connect_timeout"] = seconds
        if (seconds := timeout_of(self.lines, "server")) is not None:
            self.pool.options["response_timeout"] = seconds
        if "max_connections" in self.pool.options:
            for name in ("queue", "connect"):  # HAProxy's `timeout queue` defaults to `connect`.
                if (seconds := timeout_of(self.lines, name)) is not None:
                    self.pool.options["queue_timeout"] = seconds
                    break

    def _move_proxy_protocol_to_pool(self) -> None:
        """Move the PROXY header to the pool if all of its backends get the same version."""
        backends = [row.options for row in self.pool.backends]
        versions = {options.get("proxy_protocol") for options in backends}
        if len(versions) == 1 and None not in versions:
            self.pool.options["proxy_protocol"] = versions.pop()
            for options in backends:
                del options["proxy_protocol"]

    def _read_proxy_tlvs(self, servers: Sequence[tuple[Line, dict[str, str]]]) -> None:
        """Convert the extensions of the PROXY header, which meshlb sets for a whole pool."""
        by_server = [_proxy_v2_options(params) for _, params in servers]
        if not any(by_server):
            return
        if any(words != by_server[0] for words in by_server):
            advice = (
                "differ between the servers, but `proxy_tlvs` applies to a whole pool; left out"
            )
            self.notes.add(servers[0][0].place, "the extensions of the PROXY header", advice)
            return
        if tlvs := [tlv.value for tlv in ProxyTlv if tlv.value in by_server[0]]:
            self.pool.options["proxy_tlvs"] = tlvs
        if len(tlvs) == len(by_server[0]):
            for _, params in servers:
                params.pop("proxy-v2-options", None)

    def _read_server(self, line: Line, params: dict[str, str]) -> None:
        """Add the backend for one `server` line, or else a note on why it is left out."""
        _, name, address_text = line.words[:3]
        # HAProxy ignores a path after the port.
        address_text = re.sub(r"^([^/]+:\d+)/.*", r"\1", address_text)
        address = backend_address(re.sub(r"^ipv[46]@", "", address_text))
        if isinstance(address, UnixAddress):  # HAProxy looks for the socket inside its `chroot`.
            address = backend_address(f"unix:{self.global_state.chroot}{address.path}")
        # A name such as `_http._tcp.example.com` lists the servers in its DNS SRV records.
        is_srv_name = address_text.startswith("_") and is_valid_option(
            "pool.*.discover", f"srv:{address_text}"
        )
        why_left_out = ""
        if address is None and not is_srv_name:
            why_left_out = invalid_address_advice(address_text)
        elif "disabled" in params:
            why_left_out = "is disabled in the old file; left out"
        elif params.get("weight") == "0":
            why_left_out = (
                "has the weight 0; left out. To close a backend to new sessions, use `meshlb drain`"
            )
        elif is_srv_name and "discover" in self.pool.options:
            why_left_out = "a pool can discover backends by one name only; left out"
        if why_left_out:
            self.notes.add(line.place, f"server {name} {address_text}", why_left_out)
            return
        if address is not None:
            note_hidden_socket(self.notes, line.place, address)
            self.pool.add_backend(line.place, address, name=name, **self._backend_options(params))
            options = self.pool.backends[-1].options
            self.added_servers.append((params | {"": name}, options))
        else:
            self._discover(address_text, params)
            options = self.pool.options
        if (version := proxy_header_version(params)) is not None:
            options["proxy_protocol"] = version
        if "check" in params:
            self.checked_servers.append(ServerCheck(params, address, options))
        self._read_parameters(line, params)

    def _backend_options(self, params: Mapping[str, str]) -> Options:
        """Return the options of a single backend: its weight, and its tier if it is a backup."""
        options: Options = {}
        if (weight := parse_number(params.get("weight", ""))) is not None:
            options["weight"] = weight
        if "backup" in params:
            uses_all_backups = last_line(self.lines, "option", "allbackups") is not None
            # Without `allbackups` HAProxy uses one backup at a time, in the order of the file. So
            # each gets a tier of its own; `True` is the first tier.
            earlier_backups = sum("backup" in row.options for row in self.pool.backends)
            options["backup"] = (
                True if uses_all_backups or not earlier_backups else earlier_backups + 1
            )
        return options

    def _read_shutdown_params(self, servers: Sequence[tuple[Line, dict[str, str]]]) -> None:
        """Read `on-marked-down` and `on-marked-up`, which meshlb sets for a whole pool."""
        for param, (action, option) in _SHUTDOWN_PARAMS.items():
            if any(params.get(param) == action for _, params in servers):
                self.pool.options[option] = True
            for line, params in servers:
                # `on-marked-up` belongs on the regular servers, so it is not missing from a backup.
                is_exempt = option == "close_backups" and "backup" in params
                if params.get(param, action) != action:
                    self.notes.add(line.place, param, f"expected `{action}`; left out")
                elif option in self.pool.options and not (param in params or is_exempt):
                    advice = f"`{option}` applies to all backends of the pool, also to this one"
                    self.notes.add(line.place, f"a server without {param}", advice)

    def _discover(self, name: str, params: dict[str, str]) -> None:
        """Discover the backends of the pool through the SRV records of a name."""
        self.pool.options["discover"] = f"srv:{name}"
        servers = [
            server
            for server in self.global_state.resolvers.get(params.get("resolvers", ""), ())
            if is_valid_option("pool.*.resolvers", server)
        ]
        if servers:
            self.pool.options["resolvers"] = servers
            del params["resolvers"]

    def _read_parameters(self, line: Line, params: dict[str, str]) -> None:
        """Read the options of a server that apply to its whole pool."""
        self.has_cookies |= bool(params.get("cookie"))
        for word, value in params.items():
            advice = advice_for(SERVER_OPTIONS, word, f"server: {word} {value}")
            if (word, value) == ("proto", "fcgi"):
                advice = "backends must speak HTTP: put a web server in front of the application"
            elif word in _CONVERTED_PARAMS.split():
                advice = "" if is_valid_value(word, value) else f"`{value}` is not converted"
            if advice:
                self.notes.add(line.place, f"{word} of a server", advice)
        limit_connections(self.notes, self.pool, line.place, params.get("maxconn", ""))
        set_slow_start(self.notes, self.pool, line.place, seconds_of(params.get("slowstart", "0")))
        self._read_transport(line, params)
        if "check" in params:
            # The fallbacks are HAProxy's defaults.
            self._note_if_different(line, "inter", seconds_of(params.get("inter", "2s")))
            self._note_if_different(line, "rise", params.get("rise", "2"))
            self._note_if_different(line, "fall", params.get("fall", "3"))
        elif self.checked_servers:
            return  # A server without checks has no say in the timing of the others' checks.
        # The pool has one value for each of these, so the last server's wins.
        health = self.pool.options.setdefault("health", {})
        if len(self.checked_servers) == 1:
            # This is the first checked server, so any values are from servers without checks.
            for option in ("interval", "rise", "fall"):
                health.pop(option, None)
        if (seconds := seconds_of(params.get("inter", ""))) is not None:
            health["interval"] = seconds
        for word in ("rise", "fall"):
            if (count := parse_number(params.get(word, ""))) is not None:
                health[word] = count

    def _note_if_different(self, line: Line, param: str, value: object) -> None:
        """Add a note if a server's `value` of a pool-wide parameter is not the first server's."""
        if self.first_values.setdefault(param, value) != value:
            advice = (
                "differs between the servers, but all backends of a pool have the same: check "
                f"the value in pool.{self.pool.name}"
            )
            self.notes.add(line.place, f"{param} of a server", advice)

    def _read_transport(self, line: Line, params: dict[str, str]) -> None:
        """Read a server's parameters for HTTP/2 and TLS into the options of the pool."""
        options = self.pool.options
        if "h2" in (params.get("proto"), params.get("alpn")):
            options["protocol"] = "h2"
        elif "ssl" in params and "h2" in params.get("alpn", "").split(","):
            advice = 'backends now get HTTP/1.1: set `protocol = "h2"` if they need it, as for gRPC'
            self.notes.add(line.place, f"alpn {params['alpn']} of a server", advice)
        if "ssl" not in params:
            return

        tls: dict[str, Any] = options.setdefault("tls", {})
        if params.keys() & {"force-tlsv13", "no-tlsv12"} or params.get("ssl-min-ver") == "TLSv1.3":
            tls["min_version"] = "1.3"

        constant_sni = re.fullmatch(r"str\(([^)]*)\)", params.get("sni", ""))
        server_name = params.get("verifyhost") or (constant_sni[1] if constant_sni else "")
        if "verifyhost" in params and params.get("sni", "") not in ("", f"str({server_name})"):
            advice = f"meshlb asks backends for the name that it verifies, here {server_name}"
            self.notes.add(line.place, f"sni {params['sni']}", advice)
        if server_name and is_valid_option("pool.*.tls.server_name", server_name):
            if tls.setdefault("server_name", server_name) != server_name:
                advice = (
                    "meshlb expects the same name in the certificates of all backends of a pool, "
                    f"here {tls['server_name']}"
                )
                self.notes.add(line.place, f"{server_name} of a server", advice)
        elif _REQUESTED_HOST.fullmatch(params.get("sni", "")) and "h2" not in params.values():
            tls["use_request_host"] = True
        elif "sni" in params:
            self.notes.add(
                line.place,
                f"sni {params['sni']}",
                "meshlb asks all backends of a pool for the same `server_name`",
            )

        if self._verifies(params):
            self._note_if_different(line, "ca-file", params.get("ca-file", "@system-ca"))
            self._read_ca_file(line, params, tls)
        else:
            tls.setdefault("verify", False)  # An earlier server that is verified takes precedence.
        self._note_if_different(line, "crt", params.get("crt"))
        if "crt" in params:
            self._read_client_certificate(line, params["crt"], tls)

    def _verifies(self, params: Mapping[str, str]) -> bool:
        """Return whether HAProxy verifies the certificate of a server."""
        default = "required" if self.global_state.verifies_servers else "none"
        return "ssl" in params and params.get("verify", default) != "none"

    def _read_ca_file(self, line: Line, params: Mapping[str, str], tls: dict[str, Any]) -> None:
        """Read a server's `ca-file`. If one server is verified, its whole pool is."""
        tls["verify"] = True
        if "crl-file" in params:
            advice = "meshlb would accept revoked certificates from backends"
            users = partial(self.draft.users_of, self.pool.name)
            self.draft.lost.append(
                LostRule(line.place, f"crl-file {params['crl-file']}", advice, users)
            )
        ca_file = params.get("ca-file", "@system-ca")
        if not ca_file.startswith("@"):  # `@system-ca` is the system's store, and not a file.
            path = self.global_state.ca_base / ca_file
            try:
                read_certificates(path)
                tls["ca"] = str(path)
            except ValueError:
                advice = f"set `ca` in pool.{self.pool.name}.tls once this file is readable here"
                self.notes.add(line.place, f"ca-file {ca_file}", advice)
        address = backend_address(line.words[2])
        if "server_name" not in tls and address is not None and _is_ip(address.host):
            advice = (
                f"set `server_name` in pool.{self.pool.name}.tls, unless the certificate is for "
                "the IP address"
            )
            self.notes.add(line.place, f"the name in the certificate of {address}", advice)

    def _read_client_certificate(self, line: Line, name: str, tls: dict[str, Any]) -> None:
        """Read a server's `crt`, the client certificate whose key is in it or in `FILE.key`."""
        path = self.global_state.crt_base / name
        key = Path(f"{path}.key")
        try:
            key = key if os.path.isfile(key) else path
            is_pair = are_a_pair(read_certificates(path)[0], read_key(key))
        except ValueError:
            is_pair = False
        if is_pair:
            tls |= {"cert": str(path), "key": str(key)}
        else:
            advice = (
                "found no certificate with its key: set `cert` and `key` in "
                f"pool.{self.pool.name}.tls"
            )
            self.notes.add(line.place, f"crt {name} of a server", advice)

    # Stickiness ----------------------------------------------------------------------------

    def read_stickiness(self, section_name: str) -> None:
        """Convert the `cookie`, `stick` and `balance` lines into the pool's sticky rules.

        HAProxy follows its cookie first, then the stick table. `balance` chooses only for clients
        that neither of them knows. `section_name` is also the name of the section's own table.
        """
        rules: list[Options] = []
        used = self.global_state.used
        cookie = self._use_last_line("cookie", _COOKIE_SHAPE)
        if cookie is not None and cookie.words[1:]:
            _, name, *arguments = cookie.words
            if self.has_cookies or "dynamic" in arguments:
                rules.append(_cookie_rule(name, arguments))
                self._note_cookie(cookie, arguments)
        for line in self.lines:
            match line.words:
                case ("appsession", name, *arguments):
                    used.take(line, rf"^\S+ \S+(?: (?:len \d+|request-learn|timeout {TIME}))*")
                    rules.append(
                        {"by": "app-cookie", "name": name, **_ttl_option(arguments, "timeout")}
                    )
                case ("stick", _, _, *arguments):
                    used.take(line, r"^stick (?:on|match|store-re\w+) \S+(?: table \S+)?")
                    self._read_stick(rules, line, word_after(arguments, "table") or section_name)
        self._read_balance(rules)

        # `set_old_proxy` converts these two, or adds notes on them.
        self._use_last_line("dynamic-cookie-key", r"\S+")
        self._use_last_line("use-server", ".+")
        set_old_proxy(self.pool, self.lines, self.added_servers, rules, self.notes)
        if rules:
            self._prepare_table_import()
        self.pool.set_sticky_rules(rules)

        has_table = any(line.words[0] == "stick" for line in self.lines)
        has_dynamic_cookie = cookie is not None and "dynamic" in cookie.words
        named_by_rules = {
            line.first_argument for line in self.lines if line.words[0] == "use-server"
        }
        for params, options in self.added_servers if rules else ():
            has_cookie = has_dynamic_cookie or (cookie is not None and "cookie" in params)
            if has_cookie or params[""] in named_by_rules:
                continue  # HAProxy follows these to any server; `non-stick` is only about tables.
            # Without a table, HAProxy moves clients off a backup as soon as it can.
            if ("non-stick" if has_table else "backup") in params:
                # The backend then does not keep the sessions that it gets.
                options["sticky"] = False

    def _prepare_table_import(self) -> None:
        """Prepare the pool for the entries of its stick tables, and say how to load them."""
        for line in filter(
            None, map(self.global_state.stick_tables.line_of, sorted(self.pool.tables))
        ):
            advice = (
                "to keep users logged in, load the table with `meshlb restore --haproxy-table`: "
                "see docs/moving.md"
            )
            self.notes.add(line.place, "the entries of this table", advice)
        # HAProxy truncates string keys, so meshlb needs their length to find the loaded entries.
        lengths = filter(None, map(self.global_state.stick_tables.key_length, self.pool.tables))
        if is_valid_option("pool.*.old_proxy.key_length", length := min(lengths, default=0)):
            self.pool.options.setdefault("old_proxy", {})["key_length"] = length

    def _read_stick(self, rules: list[Options], line: Line, table: str) -> None:
        """Add the sticky rules for a `stick` line that uses `table`.

        HAProxy has separate lines to store a key (`store-request`, `store-response`) and to look it
        up (`match`), but a rule of meshlb does both.
        """
        _, verb, line_sample, *_ = line.words
        self.pool.tables.add(table)
        # A table without `expire` has no limit, but a rule needs a `ttl`: it gets a day.
        ttl = self.global_state.stick_tables.expiry_s(table) or HASHED_TTL_S
        matched_samples = self.global_state.stick_tables.samples_matched_in(table)
        if verb != "match" and any(self._misses(sample, line_sample) for sample in matched_samples):
            self.notes.add_not_sticky(line, SAME_KEY_NAME_ADVICE)
        if verb in ("on", "match"):
            self._add_rules_for_sample(rules, line, line_sample, ttl)
            return

        # This line only stores a key. Find the samples by which that key is looked up.
        lookups = [
            sample
            for sample in matched_samples
            if _have_same_name(sample, line_sample)
            or self._keys_of_sample(sample) == self._keys_of_sample(line_sample)
        ]
        if matched_samples and not lookups:
            self.notes.add_not_sticky(line, SAME_KEY_NAME_ADVICE)
        elif not (last_line(self.lines, "stick", "on") or last_line(self.lines, "stick", "match")):
            # Only another section looks up the sessions that begin here, so add its rules here too.
            for sample in lookups:
                self._add_rules_for_sample(rules, line, sample, ttl)

    def _misses(self, matched: str, stored: str) -> bool:
        """Return whether only HAProxy may find the key of a `stored` sample by a `matched` one.

        A table holds bare values, whatever their source, but a pin belongs to one sticky rule.
        """
        matched_keys = self._keys_of_sample(matched)
        stored_keys = self._keys_of_sample(stored)
        if matched == stored or matched_keys == stored_keys:
            return False
        if any(all(key.by == "source-ip" for key in keys) for keys in (matched_keys, stored_keys)):
            return False  # An address does not equal a session id.
        # A look-up of an id that the responses issue is taken to be meant for that id alone.
        return not any(
            _is_learned_from("".join(line.words[2:3]), matched, matched_keys)
            for line in self.lines
            if line.words[:2] == ("stick", "store-response")
        )

    def _add_rules_for_sample(
        self, rules: list[Options], line: Line, sample: str, ttl: float
    ) -> None:
        rules += sticky_rules_for(self._keys_of_sample(sample), ttl, line, self.notes, rules)

    def _keys_of_sample(self, sample: str) -> Keys:
        """Return the parts of a request that a sample such as `req.cook(SID)` comes from."""
        # The sample may read a variable or a header that a frontend or this section has set.
        values_by_frontend = (
            values_assigned_by(self.lines, values) for values in self.frontend_values or [{}]
        )
        return distinct_keys(
            key for values in values_by_frontend for key in keys_of(sample, values)
        )

    def _read_balance(self, rules: list[Options]) -> None:
        """Convert `balance`. A hash of something that identifies a client adds a sticky rule."""
        line = self._use_last_line("balance", _BALANCE_SHAPE)
        if line is None or len(line.words) < 2:
            return
        algorithm = re.sub(r"^random\(.*", "random", line.words[1])  # Drop the number of draws.
        options = self.pool.options
        if algorithm == "leastconn":
            options["balance"] = "least-connections"
        elif algorithm == "source":
            options["balance"] = "rendezvous"
            rules.append({"by": "source-ip", "ttl": HASHED_TTL_S})
        elif algorithm == "uri":
            self._read_uri_hash(rules, line)
        elif algorithm in ("hash", "url_param", "rdp-cookie") or "(" in algorithm:  # `hdr(NAME)`
            self._read_hash(rules, line)
        elif algorithm not in ("roundrobin", "static-rr", "random"):
            self.notes.add_for_line(line, "meshlb sends new sessions to the backends in turn")

    def _read_hash(self, rules: list[Options], line: Line) -> None:
        """Convert `balance` with `hash SAMPLE`, `url_param NAME`, `hdr(NAME)` or `rdp-cookie`."""
        argument = "".join(line.words[2:3])
        sample = {
            "hash": argument,
            "url_param": f"urlp({argument})",
            "rdp-cookie": "rdp_cookie(mstshash)",
        }.get(line.first_argument, line.first_argument.replace("rdp-cookie(", "rdp_cookie("))
        if argument == "use_domain_only":  # Hash only the `example` of `www.example.com`.
            sample += ",field(-2,.)"
        keys = self._keys_of_sample(sample)
        # A hash of just the URL or the path needs no sticky rule.
        if convert_url_hash(self.pool, keys, line, self.notes, rules):
            return
        self.pool.options["balance"] = "rendezvous"
        if any(rule["by"] == "source-ip" for rule in rules):
            # Every client has an address, so a rule after that one would never be used.
            self.notes.add_for_line(
                line, "meshlb chooses the backend of a new client by its address"
            )
            return
        rules += sticky_rules_for(keys, HASHED_TTL_S, line, self.notes, rules)
        if "check_post" in line.words:
            self.notes.add_not_sticky(line, "meshlb looks for the parameter only in the URL")

    def _read_uri_hash(self, rules: list[Options], line: Line) -> None:
        """Convert `balance uri`. With `depth` or `len` it needs a sticky rule, not `hash_by`."""
        # `TARGET` is the path with its query.
        key = TARGET if "whole" in line.words else PATH
        depth, length = (parse_number(word_after(line.words, word)) for word in ("depth", "len"))
        if depth or length:
            # Keep only the first `depth` segments, or else the first `length` characters.
            key = key.narrowed_by_regex(
                f"^((?:/[^/]*){{1,{depth}}})" if depth else f"^(.{{1,{length}}})"
            )
        if depth and length:
            self.notes.add_not_sticky(line, "only `depth` limits the key: see `regex` of the rule")
        if not convert_url_hash(self.pool, [key], line, self.notes, rules):
            self.pool.options["balance"] = "rendezvous"
            rules.append(key.rule(HASHED_TTL_S))
            self.notes.add_for_line(line, URL_HASH_ADVICE)

    def _note_cookie(self, line: Line, arguments: Sequence[str]) -> None:
        """Add notes on attributes of HAProxy's cookie that meshlb's lacks."""
        for word, advice in _UNSUPPORTED_COOKIE_OPTIONS.items():
            if word in arguments:
                self.notes.add(line.place, f"{line.text}: {word}", advice)
        if "secure" in arguments and not self.global_state.has_tls:
            advice = (
                "the cookie becomes `Secure` once `trusted_proxies` lists the proxy that "
                "terminates TLS"
            )
            self.notes.add_for_line(line, advice)
        for word, value in pairwise(arguments):
            is_supported = value.lower().startswith("samesite=") or _is_partitioned(
                value, arguments
            )
            if word == "attr" and not is_supported:
                advice = "meshlb cannot set this attribute"
                self.notes.add(line.place, f"{line.text}: attr {value}", advice)

    # Health --------------------------------------------------------------------------------

    def read_health(self) -> None:
        """Convert the health checks of the section into the `health` of the pool."""
        health = self.pool.options.setdefault("health", {})
        if (seconds := timeout_of(self.lines, "check")) is not None:
            health["timeout"] = seconds
        elif self.checked_servers:  # HAProxy then gives a check its whole interval.
            intervals = (
                seconds_of(server.params.get("inter", "2s")) or 0 for server in self.checked_servers
            )
            health["timeout"] = max(intervals)
        take_check_words(self.lines, self.global_state.used)
        if self.checked_servers:
            read_checks(self.lines, self.checked_servers, self.pool, self.notes)
        # Any server that works passes a probe that only connects to it.
        if health.keys() - {"interval", "timeout", "rise", "fall"}:
            checked_ids = {id(server.options) for server in self.checked_servers}
            for row in self.pool.backends:
                if id(row.options) not in checked_ids:
                    subject = f"server {row.options['name']}"
                    self.notes.add(row.place, subject, UNCHECKED_SERVER_ADVICE)
        drains_on_404 = self._use_last_line("http-check disable-on-404")
        if drains_on_404 and "path" in health and health.get("status") != "404":
            # A backend that answers probes with this status keeps its sessions, but gets no new
            # ones.
            health["drain_status"] = "404"


def _have_same_name(matched: str, stored: str) -> bool:
    """Return whether two samples name the same thing, like `req.cook(SID)` and `res.cook(SID)`."""
    # Reduce each to (whether it is a header, its first argument).
    matched_name, stored_name = (
        ("hdr" in sample, re.sub(r".*?\(([^,)]*).*", r"\1", sample).lower())
        for sample in (matched, stored)
    )
    return matched_name == stored_name


def _is_learned_from(stored: str, matched: str, keys: Keys) -> bool:
    """Return whether the rules for the `keys` of `matched` learn the response sample `stored`."""
    source = _RESPONSE_KEY.fullmatch(stored)
    if source is None or source["converters"] != matched.partition(")")[2]:
        return False
    name = source["name"]
    kinds = ("header",) if source["header"] else ("query", "path")
    return all(
        (key.by in kinds and key.name.lower() == name.lower())
        or (key.by == "app-cookie" and key.name == name and not source["header"])
        for key in keys
    )


def _transport_of(params: Mapping[str, str]) -> tuple[object, ...]:
    """Return what all backends of a pool must have in common: TLS, and HTTP/2."""
    return "ssl" in params, "h2" in (params.get("proto"), params.get("alpn"))


def _proxy_v2_options(params: Mapping[str, str]) -> set[str]:
    """Return the extensions in a server's PROXY header, by their names in `proxy_tlvs`."""
    if proxy_header_version(params) != "v2":
        return set()
    words = set(filter(None, params.get("proxy-v2-options", "").split(",")))
    # HAProxy's option for the common name is `cert-cn`.
    words = {"ssl-cn" if word == "cert-cn" else word for word in words}
    return words | {word for word in ("ssl", "ssl-cn") if f"send-proxy-v2-{word}" in params}


def _is_ip(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


def _ttl_option(words: Sequence[str], name: str) -> Options:
    """Return the `ttl` option for the time that follows `name` in `words`; empty without one."""
    seconds = seconds_of(word_after(words, name))
    return {} if seconds is None else {"ttl": seconds}


def _is_partitioned(attribute: str, arguments: Sequence[str]) -> bool:
    """Return whether an attribute is `Partitioned`, with the `SameSite=None` that browsers want."""
    return attribute.lower() == "partitioned" and "samesite=none" in " ".join(arguments).lower()


def _cookie_rule(name: str, arguments: Sequence[str]) -> Options:
    """Return the rule for `cookie NAME insert …`; with `prefix` the cookie is the application's."""
    if "prefix" in arguments:
        return {"by": "app-cookie", "name": name, "ttl": HASHED_TTL_S}
    rule: Options = {"by": "cookie", "name": name}
    idle_s, life_s = (
        seconds_of(word_after(arguments, word), default_unit="s") for word in ("maxidle", "maxlife")
    )
    if life_s is not None:
        rule["max_age"] = life_s
    # Without `maxidle` HAProxy's cookie is valid until the browser is closed, but a pin (the
    # binding of a session to its backend) needs a `ttl`. It need not outlive the cookie.
    limits_s = [HASHED_TTL_S if idle_s is None else idle_s, *([] if life_s is None else [life_s])]
    rule["ttl"] = min(limits_s)
    same_site = re.search(r"SameSite=(Lax|Strict|None)", " ".join(arguments), re.IGNORECASE)
    if same_site:
        rule["same_site"] = same_site[1].lower()
    if any(_is_partitioned(word, arguments) for word in arguments):
        rule["partitioned"] = True
    return {**rule, **cookie_domain(word_after(arguments, "domain"))}
