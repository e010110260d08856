"""Converts the servers of a `backend` or `listen` section into a pool.

It reads `server`, `cookie`, `stick`, `balance`, health checks and server time-outs.

`add_pool` is the entry point. `given` is always a server's options by name, including those of
`default-server`. Lines and options are marked as *used* when they are converted; the rest may get a
*note* for the user, with the advice `instead`. The pool's `old_proxy` describes HAProxy's cookie or
hash, so that existing clients keep their backends after the migration.
"""

import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from meshlb.config.certificates.loading import are_a_pair, read_certificates, read_key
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
from meshlb.foreign_config.haproxy.binds import Globals
from meshlb.foreign_config.haproxy.checks import ServerCheck, is_of_checks, read_checks
from meshlb.foreign_config.haproxy.keywords import SERVER, SERVER_WITH_VALUE, advice_for
from meshlb.foreign_config.haproxy.old_proxy import follow_haproxy
from meshlb.foreign_config.haproxy.samples import Stored, keys_of, stored_by
from meshlb.foreign_config.haproxy.syntax import (
    Line,
    Section,
    after,
    last_line,
    seconds_of,
    take,
    timeout_of,
)
from meshlb.foreign_config.notes import SAME_NAME, Notes
from meshlb.foreign_config.routing.limits import limit_connections, start_slowly
from meshlb.foreign_config.session_keys import (
    AS_FOR_CACHES,
    PATH,
    TARGET,
    Keys,
    either,
    hash_url,
    rules_for,
)
from meshlb.model import UnixAddress
from meshlb.records import dataclass

_REQUESTED_HOST: Final = re.compile(
    r"(?:ssl_fc_sni|(?:req\.)?f?hdr\(host\))(?:,(?:lower|host_only|field\(1,:\)))*", re.IGNORECASE
)

_CLOSING: Final = {
    "on-marked-down": ("shutdown-sessions", "close_when_down"),
    "on-marked-up": ("shutdown-backup-sessions", "close_backups"),
}

_COOKIES: Final = {
    "postonly": "meshlb sets the cookie in its first response to a client",
    "preserve": (
        "applications cannot end a session through this cookie, only through one of their own"
    ),
}


def add_pool(
    draft: Draft, section: Section, lines: Sequence[Line], known: Globals, fronts: Sequence[Stored]
) -> PoolDraft:
    """Add the pool of a `backend` or `listen`.

    `lines` are those of its `defaults` and its own. `fronts` has the variables and headers set by
    each frontend that uses this backend.
    """
    pool = draft.add_pool(section.place, section.name, f"{section.kind} {section.name}")
    reader = _Reader(draft.notes, pool, lines, known, fronts)
    reader.read_servers()
    reader.read_stickiness(section.name)
    reader.read_health()
    reader.note_unused()
    return pool


def parameters(words: Sequence[str]) -> dict[str, str]:
    """Return the options after a server's address by name; flags have an empty value."""
    found = {}
    rest = iter(words)
    for word in rest:
        found[word] = next(rest, "") if word in SERVER_WITH_VALUE else ""
    return found


def _with_defaults(common: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return the options in force for a server: its own, and those of `default-server`."""
    taken_back = {word.removeprefix("no-") for word in own if word.startswith("no-")}
    taken_back |= {"enabled": {"disabled"}, "disabled": {"enabled"}}.get(
        next((word for word in own if word in ("enabled", "disabled")), ""), set()
    )
    return {word: value for word, value in common.items() if word not in taken_back} | dict(own)


@dataclass(slots=True)
class _Reader:
    """Fills one pool; `known` has the settings and state of the whole file."""

    notes: Notes
    pool: PoolDraft
    lines: Sequence[Line]
    known: Globals
    fronts: Sequence[Stored]
    has_cookies: bool = False
    checked: list[ServerCheck] = field(default_factory=list)
    added: list[tuple[dict[str, str], Options]] = field(default_factory=list)
    """For each backend: (its HAProxy options, with its name under the key ""; its new options)."""
    unused: list[tuple[str, Line, str]] = field(default_factory=list)
    """The options of servers, each with its line and advice, until they are marked as used."""
    used: set[str] = field(default_factory=set)

    def note_unused(self) -> None:
        for word, line, instead in self.unused:
            if word not in self.used:
                self.notes.add(line.place, f"{word} of a server", instead)

    def _take(self, *words: str) -> Line | None:
        """Return the last line that begins with `words`, if any, and mark it as used."""
        return take(self.known.used, self.lines, *words)

    # Servers -------------------------------------------------------------------------------

    def read_servers(self) -> None:
        common: dict[str, str] = {}
        servers: list[tuple[Line, dict[str, str]]] = []
        for line in self.lines:
            if line.words[0] == "default-server":
                common = _with_defaults(common, parameters(line.words[1:]))
            elif line.words[0] == "server" and len(line.words) > 2:
                servers.append((line, _with_defaults(common, parameters(line.words[3:]))))
            elif line.words[0] == "server-template" and len(line.words) > 3:
                # HAProxy makes a server of each address of the name; meshlb makes one backend.
                words = ("server", line.words[1], *line.words[3:])
                servers.append(
                    (Line(line.place, words), _with_defaults(common, parameters(line.words[4:])))
                )
            else:
                continue
            self.known.used.mark(line)
        self.used.update(_CLOSING)
        self._read_closing(servers)
        verified = [line for line, given in servers if self._verifies(given)]
        if 0 < len(verified) < sum("ssl" in given for _, given in servers):
            instead = (
                "a pool verifies the certificates of all its backends or of none: now all of "
                "them need a valid one"
            )
            self.notes.about(verified[0], instead)
        ways = Counter(_transport_of(given) for _, given in servers)
        usual = max(ways, key=ways.__getitem__, default=())
        for line, given in servers:
            if _transport_of(given) == usual:
                self._read_server(line, given)
            else:
                instead = (
                    "all backends of a pool must use the same protocol, and all or none TLS: "
                    "give this one its own pool"
                )
                self.notes.about(line, f"{instead}; left out")
        self._share_transport()
        if (seconds := timeout_of(self.lines, "connect")) is not None:
            self.pool.options["connect_timeout"] = seconds
        if (seconds := timeout_of(self.lines, "server")) is not None:
            self.pool.options["response_timeout"] = seconds
        if "max_connections" in self.pool.options:
            for name in ("queue", "connect"):
                if (seconds := timeout_of(self.lines, name)) is not None:
                    self.pool.options["queue_timeout"] = seconds
                    break

    def _share_transport(self) -> None:
        """Move the PROXY header to the pool if all of its backends get the same version."""
        backends = [row.options for row in self.pool.backends]
        versions = {options.get("proxy_protocol") for options in backends}
        if len(versions) == 1 and None not in versions:
            self.pool.options["proxy_protocol"] = versions.pop()
            for options in backends:
                del options["proxy_protocol"]

    def _read_server(self, line: Line, given: dict[str, str]) -> None:
        _, name, text = line.words[:3]
        address = backend_address(re.sub(r"^ipv[46]@", "", text))
        if isinstance(address, UnixAddress):
            address = backend_address(f"unix:{self.known.root}{address.path}")
        is_name_of_many = text.startswith("_") and fits("pool.*.discover", f"srv:{text}")
        self.used |= {"enabled", "weight", "backup", "send-proxy", "send-proxy-v2"}
        why = ""
        if address is None and not is_name_of_many:
            why = address_fault(text)
        elif "disabled" in given:
            why = "is disabled in the old file; left out"
        elif given.get("weight") == "0":
            why = (
                "has the weight 0; left out. To close a backend to new sessions, use `meshlb drain`"
            )
        elif is_name_of_many and "discover" in self.pool.options:
            why = "a pool can discover backends by one name only; left out"
        if why:
            self.notes.add(line.place, f"server {name} {text}", why)
            return
        if address is not None:
            note_hidden_socket(self.notes, line.place, address)
            self.pool.add_backend(line.place, address, name=name, **self._own_options(given))
            options = self.pool.backends[-1].options
            self.added.append((given | {"": name}, options))
        else:
            self._discover(text, given)
            options = self.pool.options
        if (version := _proxy_header_version(given)) is not None:
            options["proxy_protocol"] = version
        if "check" in given:
            host, port = ("", 0) if address is None else (address.host, address.port)
            elsewhere = {
                key: value for key, value in given.items() if value != host or key != "addr"
            }
            self.checked.append(ServerCheck(elsewhere, port, options))
        self._read_parameters(line, given)

    def _own_options(self, given: Mapping[str, str]) -> Options:
        """Return the weight of a server, and its place among the backups."""
        options: Options = {}
        if (weight := parse_number(given.get("weight", ""))) is not None:
            options["weight"] = weight
        are_equal = self._take("option", "allbackups") is not None
        if "backup" in given:
            # Without `allbackups` HAProxy uses one backup at a time, in the order of the file.
            earlier = sum("backup" in row.options for row in self.pool.backends)
            options["backup"] = True if are_equal or not earlier else earlier + 1
        return options

    def _read_closing(self, servers: Sequence[tuple[Line, dict[str, str]]]) -> None:
        """Read when connections are closed, which meshlb decides for a whole pool."""
        for word, (action, option) in _CLOSING.items():
            if any(given.get(word) == action for _, given in servers):
                self.pool.options[option] = True
            for line, given in servers:
                needs_none = option == "close_backups" and "backup" in given
                if given.get(word, action) != action:
                    self.notes.add(line.place, word, f"expected `{action}`; left out")
                elif option in self.pool.options and not (word in given or needs_none):
                    instead = f"`{option}` applies to all backends of the pool, also to this one"
                    self.notes.add(line.place, f"a server without {word}", instead)

    def _discover(self, name: str, given: dict[str, str]) -> None:
        """Discover the backends of the pool through the SRV records of a name."""
        self.pool.options["discover"] = f"srv:{name}"
        servers = [
            server
            for server in self.known.resolvers.get(given.get("resolvers", ""), ())
            if fits("pool.*.resolvers", server)
        ]
        if servers:
            self.pool.options["resolvers"] = servers
            self.used.add("resolvers")

    def _read_parameters(self, line: Line, given: dict[str, str]) -> None:
        """Read the options of a server that apply to its whole pool."""
        self.has_cookies |= bool(given.get("cookie"))
        for word, value in given.items():
            instead = advice_for(SERVER, word, f"server: {word} {value}")
            if (word, value) == ("proto", "fcgi"):
                instead = "backends must speak HTTP: put a web server in front of the application"
                self.notes.add(line.place, "proto of a server", instead)
            elif instead:
                self.unused.append((word, line, instead))
        self.used |= {"cookie", "maxconn", "slowstart", "inter", "rise", "fall"}
        limit_connections(self.notes, self.pool, line.place, given.get("maxconn", ""))
        start_slowly(self.notes, self.pool, line.place, seconds_of(given.get("slowstart", "0")))
        self._read_transport(line, given)
        health = self.pool.options.setdefault("health", {})
        if (seconds := seconds_of(given.get("inter", ""))) is not None:
            health["interval"] = seconds
        for word in ("rise", "fall"):
            if (count := parse_number(given.get(word, ""))) is not None:
                health[word] = count

    def _read_transport(self, line: Line, given: dict[str, str]) -> None:
        options = self.pool.options
        self.used |= {"proto", "alpn", "npn", "ssl", "force-tlsv13", "ssl-min-ver", "sni", "crt"}
        self.used |= {"verify", "verifyhost", "ca-file", "crl-file"}
        if "h2" in (given.get("proto"), given.get("alpn")):
            options["protocol"] = "h2"
        if "ssl" not in given:
            return
        tls: dict[str, Any] = options.setdefault("tls", {})
        if given.keys() & {"force-tlsv13", "no-tlsv12"} or given.get("ssl-min-ver") == "TLSv1.3":
            tls["min_version"] = "1.3"
        constant = re.fullmatch(r"str\(([^)]*)\)", given.get("sni", ""))
        server_name = given.get("verifyhost") or (constant[1] if constant else "")
        if server_name and fits("pool.*.tls.server_name", server_name):
            if tls.setdefault("server_name", server_name) != server_name:
                instead = (
                    "meshlb expects the same name in the certificates of all backends of a pool, "
                    f"here {tls['server_name']}"
                )
                self.notes.add(line.place, f"{server_name} of a server", instead)
        elif _REQUESTED_HOST.fullmatch(given.get("sni", "")) and "h2" not in given.values():
            tls["use_request_host"] = True
        elif "sni" in given:
            self.notes.add(
                line.place,
                f"sni {given['sni']}",
                "meshlb asks all backends of a pool for the same `server_name`",
            )
        if self._verifies(given):
            self._read_authority(line, given, tls)
        else:
            tls.setdefault("verify", False)
        if "crt" in given:
            self._read_own_certificate(line, given["crt"], tls)

    def _verifies(self, given: Mapping[str, str]) -> bool:
        default = "required" if self.known.verifies else "none"
        return "ssl" in given and given.get("verify", default) != "none"

    def _read_authority(self, line: Line, given: Mapping[str, str], tls: dict[str, Any]) -> None:
        """Read a server's `ca-file`. If one server is verified, its whole pool is."""
        tls["verify"] = True
        if "crl-file" in given:
            instead = "meshlb also accepts revoked certificates from backends"
            self.notes.add(line.place, f"crl-file {given['crl-file']}", instead, exposes=True)
        authority = given.get("ca-file", "@system-ca")
        if not authority.startswith("@"):
            path = self.known.authorities / authority
            try:
                read_certificates(path)
                tls["ca"] = str(path)
            except ValueError:
                instead = f"set `ca` in pool.{self.pool.name}.tls once this file is readable here"
                self.notes.add(line.place, f"ca-file {authority}", instead)
        address = backend_address(line.words[2])
        if "server_name" not in tls and address is not None and _is_ip(address.host):
            instead = (
                f"set `server_name` in pool.{self.pool.name}.tls, unless the certificate is for "
                "the IP address"
            )
            self.notes.add(line.place, f"the name in the certificate of {address}", instead)

    def _read_own_certificate(self, line: Line, name: str, tls: dict[str, Any]) -> None:
        path = self.known.certificates / name
        key = Path(f"{path}.key")
        try:
            key = key if os.path.isfile(key) else path
            is_pair = are_a_pair(read_certificates(path)[0], read_key(key))
        except ValueError:
            is_pair = False
        if is_pair:
            tls |= {"cert": str(path), "key": str(key)}
        else:
            instead = (
                "found no certificate with its key: set `cert` and `key` in "
                f"pool.{self.pool.name}.tls"
            )
            self.notes.add(line.place, f"crt {name} of a server", instead)

    # Stickiness ----------------------------------------------------------------------------

    def read_stickiness(self, section: str) -> None:
        """Read how clients are recognised.

        HAProxy follows its cookie first, then the stick table. `balance` chooses only for clients
        that neither of them knows.
        """
        rules: list[Options] = []
        cookie = self._take("cookie")
        if cookie is not None and cookie.words[1:]:
            _, name, *rest = cookie.words
            if self.has_cookies or "dynamic" in rest:
                rules.append(_cookie(name, rest))
                self._note_cookie(cookie, rest)
        for line in self.lines:
            match line.words:
                case ("appsession", name, *rest):
                    rules.append({"by": "app-cookie", "name": name, **_ttl(rest, "timeout")})
                case ("stick", _, _, *rest):
                    self._read_stick(rules, line, after(rest, "table") or section)
                case _:
                    continue
            self.known.used.mark(line)
        self._read_balance(rules)
        self._take("dynamic-cookie-key")
        self._take("use-server")
        follow_haproxy(self.pool, self.lines, self.added, rules, self.notes)
        if rules:
            self._follow_tables()
        self.pool.stick(rules)
        # HAProxy moves clients off a backup unless a stick table or its cookie binds them to it.
        binds = any(
            line.words[0] == "stick" or (line.words[0] == "cookie" and "dynamic" in line.words)
            for line in self.lines
        )
        self.used.add("non-stick")
        for given, options in self.added if rules else ():
            if "non-stick" in given or ("backup" in given and not (binds or "cookie" in given)):
                options["sticky"] = False

    def _follow_tables(self) -> None:
        """Prepare the pool for the entries of its stick tables, and say how to load them."""
        for line in filter(None, map(self.known.counters.line_of, sorted(self.pool.tables))):
            instead = (
                "to keep users logged in, load the table with `meshlb restore --haproxy-table`: "
                "see docs/moving.md"
            )
            self.notes.add(line.place, "the entries of this table", instead)
        lengths = filter(None, map(self.known.counters.key_length, self.pool.tables))
        if fits("pool.*.old_proxy.key_length", length := min(lengths, default=0)):
            self.pool.options.setdefault("old_proxy", {})["key_length"] = length

    def _read_stick(self, rules: list[Options], line: Line, table: str) -> None:
        """Read a `stick` line. A rule of meshlb both stores its key and looks it up."""
        _, verb, key, *_ = line.words
        self.pool.tables.add(table)
        ttl = self.known.counters.expiry_s(table) or HASHED_TTL_S
        if verb in ("on", "match"):
            self._add_key(rules, line, key, ttl)
            return
        matched = self.known.counters.keys_matched_in(table)
        learned = [
            each
            for each in matched
            if _is_learned(each, key) or self._keys(each) == self._keys(key)
        ]
        if matched and not learned:
            self.notes.unsticks(line, SAME_NAME)
        elif not (last_line(self.lines, "stick", "on") or last_line(self.lines, "stick", "match")):
            for each in learned:  # Another section follows the sessions that begin here.
                self._add_key(rules, line, each, ttl)

    def _add_key(self, rules: list[Options], line: Line, sample: str, ttl: float) -> None:
        rules += rules_for(self._keys(sample), ttl, line, self.notes, rules)

    def _keys(self, sample: str) -> Keys:
        """Return the keys for a sample of HAProxy, such as `src` or `req.cook(JSESSIONID)`."""
        stored = (stored_by(self.lines, front) for front in self.fronts or [{}])
        return either(key for each in stored for key in keys_of(sample, each))

    def _read_balance(self, rules: list[Options]) -> None:
        line = self._take("balance")
        if line is None or len(line.words) < 2:
            return
        algorithm = line.words[1]
        options = self.pool.options
        if algorithm == "leastconn":
            options["balance"] = "least-connections"
        elif algorithm == "source":
            options["balance"] = "rendezvous"
            rules.append({"by": "source-ip", "ttl": HASHED_TTL_S})
        elif algorithm == "uri":
            self._read_uri_hash(rules, line)
        elif algorithm in ("hash", "url_param") or "(" in algorithm:
            self._read_hash(rules, line)
        elif algorithm not in ("roundrobin", "static-rr", "random"):
            self.notes.about(line, "meshlb sends new sessions to the backends in turn")

    def _read_hash(self, rules: list[Options], line: Line) -> None:
        argument = "".join(line.words[2:3])
        sample = {"hash": argument, "url_param": f"urlp({argument})"}.get(line.value, line.value)
        keys = self._keys(sample + ",field(-2,.)" * (argument == "use_domain_only"))
        if hash_url(self.pool, keys, line, self.notes, rules):
            return
        self.pool.options["balance"] = "rendezvous"
        if any(rule["by"] == "source-ip" for rule in rules):
            self.notes.about(line, "meshlb chooses the backend of a new client by its address")
            return
        rules += rules_for(keys, HASHED_TTL_S, line, self.notes, rules)
        if "check_post" in line.words:
            self.notes.unsticks(line, "meshlb looks for the parameter only in the URL")

    def _read_uri_hash(self, rules: list[Options], line: Line) -> None:
        """Read `balance uri`. Only a rule can hash the beginning of a path."""
        key = TARGET if "whole" in line.words else PATH
        depth, length = (parse_number(after(line.words, word)) for word in ("depth", "len"))
        if depth or length:
            key = key.narrowed(f"^((?:/[^/]*){{1,{depth}}})" if depth else f"^(.{{1,{length}}})")
        if depth and length:
            self.notes.unsticks(line, "only `depth` limits the key: see `regex` of the rule")
        if not hash_url(self.pool, [key], line, self.notes, rules):
            self.pool.options["balance"] = "rendezvous"
            rules.append(key.rule(HASHED_TTL_S))
            self.notes.about(line, AS_FOR_CACHES)

    def _note_cookie(self, line: Line, rest: Sequence[str]) -> None:
        """Add notes on attributes of HAProxy's cookie that meshlb's lacks."""
        for word in _COOKIES:
            if word in rest:
                self.notes.add(line.place, f"{line.text}: {word}", _COOKIES[word])
        if "secure" in rest and not self.known.has_tls:
            instead = (
                "the cookie becomes `Secure` once `trusted_proxies` lists the proxy that "
                "terminates TLS"
            )
            self.notes.about(line, instead)
        for word, value in pairwise(rest):
            is_known = value.lower().startswith("samesite=") or _is_partitioned(value, rest)
            if word == "attr" and not is_known:
                instead = "meshlb cannot set this attribute"
                self.notes.add(line.place, f"{line.text}: attr {value}", instead)

    # Health --------------------------------------------------------------------------------

    def read_health(self) -> None:
        health = self.pool.options.setdefault("health", {})
        if (seconds := timeout_of(self.lines, "check")) is not None:
            health["timeout"] = seconds
        elif self.checked:  # HAProxy then gives a check its whole interval.
            intervals = (seconds_of(each.given.get("inter", "2s")) or 0 for each in self.checked)
            health["timeout"] = max(intervals)
        self.used |= {"check", "check-ssl", "addr", "port"}
        self.known.used.mark(*filter(is_of_checks, self.lines))
        if self.checked:
            read_checks(self.lines, self.checked, self.pool, self.notes)
        drains = self._take("http-check", "disable-on-404")
        if drains and "path" in health and health.get("status") != "404":
            health["drain_status"] = "404"


def _is_learned(matched: str, stored: str) -> bool:
    """Return whether two samples use one name, like `req.cook(SID)` and `res.cook(SID)`."""
    one, other = (
        ("hdr" in each, re.sub(r".*?\(([^,)]*).*", r"\1", each).lower())
        for each in (matched, stored)
    )
    return one == other


def _transport_of(given: Mapping[str, str]) -> tuple[object, ...]:
    """Return what all backends of a pool must have in common: TLS, and HTTP/2."""
    return "ssl" in given, "h2" in (given.get("proto"), given.get("alpn"))


def _proxy_header_version(given: Mapping[str, str]) -> str | None:
    """Return the version of the PROXY header that a server expects; None if it expects none."""
    if any(word.startswith("send-proxy-v2") for word in given):
        return "v2"
    return "v1" if "send-proxy" in given else None


def _is_ip(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


def _ttl(words: Sequence[str], name: str) -> Options:
    seconds = seconds_of(after(words, name))
    return {} if seconds is None else {"ttl": seconds}


def _is_partitioned(attribute: str, rest: Sequence[str]) -> bool:
    """Return whether an attribute is `Partitioned`; browsers want `SameSite=None` with it."""
    return attribute.lower() == "partitioned" and "samesite=none" in " ".join(rest).lower()


def _cookie(name: str, rest: Sequence[str]) -> Options:
    """Return the rule for `cookie NAME insert …`; with `prefix` the cookie is the application's."""
    if "prefix" in rest:
        return {"by": "app-cookie", "name": name, "ttl": HASHED_TTL_S}
    rule: Options = {"by": "cookie", "name": name}
    idle, life = (seconds_of(after(rest, word), unit="s") for word in ("maxidle", "maxlife"))
    if life is not None:
        rule["max_age"] = life
    # Without `maxidle` the cookie is valid until the browser is closed.
    times = [HASHED_TTL_S if idle is None else idle, *([] if life is None else [life])]
    rule["ttl"] = min(times)
    same_site = re.search(r"SameSite=(Lax|Strict|None)", " ".join(rest), re.IGNORECASE)
    if same_site:
        rule["same_site"] = same_site[1].lower()
    if any(_is_partitioned(word, rest) for word in rest):
        rule["partitioned"] = True
    return {**rule, **cookie_domain(after(rest, "domain"))}
