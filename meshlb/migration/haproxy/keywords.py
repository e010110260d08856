"""Lists the keywords of HAProxy that do not refuse clients, with advice for the user on each.

If a line is not converted, the import prints a note with that advice, unless `no_effect` lists the
line as making no difference. A keyword that is in neither list might be access control, so the
import refuses the requests to which its line applies.

To keep the tables short, one key may hold several keywords, separated by spaces.
"""

import re
from collections.abc import Mapping
from typing import Final

from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration import defaults
from meshlb.migration.haproxy.syntax import TIME
from meshlb.migration.no_effect import has_no_effect
from meshlb.migration.notes import (
    CIPHERS_ADVICE,
    HARMLESS,
    NO_CACHE_ADVICE,
    NO_COUNTERPART,
    NO_ERROR_PAGE_ADVICE,
    NO_RATE_LIMIT_ADVICE,
    REDIRECT_PREFIX_ADVICE,
    RESOLVER_ADVICE,
    ROUTE_LOST,
    ROUTING_TOKEN_ADVICE,
    SESSION_TICKETS_ADVICE,
    SOURCE_ADDRESS_ADVICE,
    advice_table,
)

_MONITOR_ADVICE: Final = "use `/readyz` of the admin API instead"
_CONNECT_ONLY_ADVICE: Final = (
    "probes only open a connection, so a backend that fails the old check still gets clients"
)
_LOG_ADVICE: Final = (
    "only requests and connections go to an `access_log`; all else goes to stderr" + HARMLESS
)
NO_TLS_ADVICE: Final = "has no effect without `ssl`" + HARMLESS
_MALFORMED_HTTP_ADVICE: Final = "meshlb always answers malformed requests with 400"
_HEADER_NAMES_ADVICE: Final = "meshlb passes the names of headers on unchanged"
_PACKET_MARKS_ADVICE: Final = "meshlb does not mark packets"
_DESTINATION_ADVICE: Final = "meshlb sends all requests to the backends of the pool"
_RELOAD_ADVICE: Final = (
    "routes do not change at run time: edit them in the configuration, and run `meshlb reload`"
)
_METHOD_QUERY_ADVICE: Final = (
    "a route can change the path of a request, but not its method or query"
)
_WHOLE_HEADERS_ADVICE: Final = "a route can only set or remove whole headers: see its `headers`"
_NOT_CONVERTED_HERE: Final = "is not converted in this place, or with these arguments; left out"


def _option_tables(advice_by_keywords: Mapping[str, str]) -> tuple[dict[str, str], frozenset[str]]:
    """Return ({keyword: advice}, the keywords that take a value) for `bind` or `server`.

    In the keys of `advice_by_keywords`, a final `=` marks a keyword that takes a value.
    """
    marked = advice_table(advice_by_keywords)
    with_value = frozenset(word[:-1] for word in marked if word.endswith("="))
    advice = {word.rstrip("="): text for word, text in marked.items()}
    return advice, with_value.union(_OTHERS_WITH_VALUE.split())


_OTHERS_WITH_VALUE: Final = """
    agent-addr agent-inter agent-port agent-send backlog cc check-pool-conn-name downinter
    error-limit expose-fd fastinter gid group guid guid-prefix hash-key id idle-ping init-addr
    init-state ktls label level log-bufsize log-proto max-reuse mode mss name nbconn nice
    pool-conn-name pool-low-conn pool-max-conn pool-purge-delay process quic-cc-algo resolve-net
    resolve-opts resolve-prefer severity-output shard shards tcp-ss tcp-ut thread tls-ticket-keys
    uid user usesrc addr alpn ca-file ca-verify-file cookie crl-file crt crt-list default-crt fall
    inter interface maxconn namespace npn on-marked-down on-marked-up port proto rise slowstart sni
    ssl-min-ver tcp-md5sig verify verifyhost weight
"""
"""The other options of `bind` and `server` that take a value."""

_VALUE_SHAPES: Final = advice_table(
    {
        "fall maxconn port rise weight": r"\d{1,9}",
        "inter slowstart": TIME,
        "alpn npn": r"(?:(?:h2|h3|http/1\.[01])(?:,|$))+",
        "proto": "h1|h2",
        "ssl-min-ver": r"SSLv3|TLSv1\.[0-3]",
        "verify": "none|optional|required",
    }
)
"""The values that are converted, for the options of `bind` and `server` that take no free text."""

PROXY_KEYWORDS: Final = advice_table(
    {
        "appsession balance bind compression cookie default-server dynamic-cookie-key http-check "
        "http-reuse maxconn mode no retries server server-template stats stick stick-table "
        "tcp-check timeout unique-id-header default_backend": _NOT_CONVERTED_HERE,
        "grace option redisp redispatch reqallow reqiallow reqipass reqpass": NO_COUNTERPART,
        "reqadd reqdel reqidel transparent": NO_COUNTERPART,
        "rspadd rspdel rspidel rspirep rsprep use-server": NO_COUNTERPART,
        "reqirep reqrep": "use `strip_prefix` and `headers` of a route instead",
        "log": _LOG_ADVICE,
        "unique-id-format": "the id of a request is 32 random hexadecimal digits",
        "be-unpublished": "meshlb still sends requests to this backend: remove the route to it",
        "capture": "the access log has the same fields for every request" + HARMLESS,
        "crt ssl-f-use": "set the certificate in `tls` of the listener",
        "dispatch": "list the addresses as backends of the pool",
        "email-alert": "set up alerts on the metrics instead (`/metrics` of the admin API)",
        "errorfile errorfiles errorloc errorloc302 errorloc303 http-error": NO_ERROR_PAGE_ADVICE,
        "external-check": _CONNECT_ONLY_ADVICE,
        "filter": "meshlb has no filters",
        "force-be-switch": "use `meshlb drain` to close a backend to new sessions",
        "force-persist": "use `meshlb drain`, which keeps the sessions of a backend",
        "http-send-name-header": "meshlb does not tell backends their names",
        "ignore-persist": "stickiness applies to every request of a pool",
        "log-format": defaults.LOG_FORMAT_ADVICE + HARMLESS,
        "monitor monitor-net monitor-uri": _MONITOR_ADVICE,
        "persist": ROUTING_TOKEN_ADVICE,
        "rate-limit": NO_RATE_LIMIT_ADVICE,
        "retry-on": "meshlb repeats a request only if no backend can have started to process it",
        "source": SOURCE_ADDRESS_ADVICE,
        "use-fcgi-app": ROUTE_LOST
        + "backends must speak HTTP: put a web server in front of the application",
    },
)
"""The advice for the keywords of `defaults`, `frontend`, `listen` and `backend`."""

GLOBAL_KEYWORDS: Final = advice_table(
    {
        "log": _LOG_ADVICE,
        "ssl-default-bind-ciphers ssl-default-bind-ciphersuites ssl-default-bind-curves": (
            CIPHERS_ADVICE
        ),
        "ssl-default-server-ciphers ssl-default-server-ciphersuites": CIPHERS_ADVICE,
        "ssl-default-server-options": "set `tls` of the pools instead",
    },
)
"""The advice for the keywords of `global`."""

_UNCONVERTED_ARGUMENTS: Final = {
    r"compression (?:algo-req|direction (?:request|both))": "meshlb compresses only responses",
    r"filter opent(?:elemetry|racing)": "the filter's file is not read: see `tracing`",
    r"http-check send-state": "probes do not tell backends their state",
    r"mode (?!http|tcp)": "listeners serve HTTP, or pass TCP on",
    r"no option abortonclose": defaults.HALF_CLOSE_ADVICE,
    r"no option redispatch|retries 0": (
        "meshlb tries another backend if one does not accept: see `failover` of `sticky`"
    ),
    r"http-reuse never": "clients share idle connections to backends, except after NTLM",
    r"option forwardfor .*(?:except|if-none)": "list the proxies in front in `trusted_proxies`",
    r"(?i)(?:http-response replace-\w+|rspi?rep) \^?location\b": REDIRECT_PREFIX_ADVICE,
    r"stats (?:admin|scope)": "the page shows all pools, and is read-only: see `meshlb drain`",
    r"stick (?:on|match) .* (?:if|unless) ": "stickiness applies to every request of a pool",
    r"timeout (?!(?:check|client|connect|http-request|server|tunnel) )": NO_COUNTERPART,
}
"""The advice for lines whose keyword is converted, but not with these arguments. Each key is a
regular expression for the start of such a line.
"""

OPTIONS: Final = advice_table(
    {
        "accept-invalid-http-request accept-invalid-http-response": _MALFORMED_HTTP_ADVICE,
        "accept-unsafe-violations-in-http-request": _MALFORMED_HTTP_ADVICE,
        "accept-unsafe-violations-in-http-response": _MALFORMED_HTTP_ADVICE,
        "external-check ldap-check pgsql-check spop-check": _CONNECT_ONLY_ADVICE,
        "h1-case-adjust-bogus-client h1-case-adjust-bogus-server": _HEADER_NAMES_ADVICE,
        "http-restrict-req-hdr-names": _HEADER_NAMES_ADVICE,
        "forwarded": "applications get X-Forwarded-For and X-Forwarded-Proto instead",
        "persist": "a session moves when its backend is down: see `failover` of `sticky`",
        "httplog httpslog tcplog": defaults.LOG_FORMAT_ADVICE + HARMLESS,
        "originalto": "meshlb does not tell applications to which address a client connected",
    },
)
"""The advice for the arguments of `option`."""

ACTIONS: Final = advice_table(
    {
        "accept add-header allow del-header replace-path replace-pathq replace-uri set-header "
        "set-path set-pathq set-uri expect-proxy": _NOT_CONVERTED_HERE,
        "expect-netscaler-cip lua.cors send-retry set-priority-class set-priority-offset "
        "set-src-port switch-mode": NO_COUNTERPART,
        "add-acl del-acl del-map set-map": _RELOAD_ADVICE,
        "add-headers-bin del-headers-bin set-headers-bin": _WHOLE_HEADERS_ADVICE,
        "replace-header replace-value": _WHOLE_HEADERS_ADVICE,
        "attach-srv set-dst set-dst-port": _DESTINATION_ADVICE,
        "cache-store cache-use": NO_CACHE_ADVICE,
        "capture": "the access log has the same fields for every request" + HARMLESS,
        "do-resolve": "use `discover` of the pool instead",
        "early-hint": "have the applications send early hints",
        "normalize-uri": "backends get the path as the client sent it",
        "pause": "meshlb does not delay requests",
        "return set-status": "meshlb passes the responses of backends on unchanged",
        "send-spoe-group": "meshlb has no filters",
        "set-bandwidth-limit": NO_RATE_LIMIT_ADVICE,
        "set-bc-mark set-bc-tos set-fc-mark set-fc-tos set-mark set-tos": _PACKET_MARKS_ADVICE,
        "set-method set-query": _METHOD_QUERY_ADVICE,
        "set-src": (
            "list the proxies in front in `trusted_proxies`: meshlb then uses the client address "
            "that they report"
        ),
        "set-timeout": "set `response_timeout` of the pool or `timeouts` of the listener instead",
        "use-service": "the metrics are at `/metrics` of the admin API",
        "wait-for-body": "set `buffer_requests` of the pool or the route instead",
    },
)
"""The advice for the actions of `http-request`, `tcp-request` and similar rules that do not refuse
requests.
"""

BIND_OPTIONS, BIND_WITH_VALUE = _option_tables(
    {
        "accept-netscaler-cip=": (
            "have the proxy in front send a PROXY header, and set `proxy_protocol`"
        ),
        "ca-ignore-err= crt-ignore-err=": "meshlb accepts only valid client certificates",
        "ca-sign-file= generate-certificates": "list all certificates in `tls`: meshlb makes none",
        "ca-sign-pass=": "",
        "ciphers= ciphersuites= client-sigalgs= curves= ecdhe= sigalgs= ssl-max-ver=": (
            CIPHERS_ADVICE
        ),
        "ech=": NO_COUNTERPART,
        "no-tls-tickets": SESSION_TICKETS_ADVICE,
        "force-sslv3 force-tlsv10 force-tlsv11": "clients need at least TLS 1.2",
        "no-tlsv13": "clients can also use TLS 1.3",
        "quic-cc-algo= quic-force-retry quic-socket=": "HTTP/3 is not supported",
        "strict-sni": "other server names are no longer refused: they get the first certificate",
        "transparent": "bind to an address that this machine has",
    },
)
"""The advice for the options after the address of a `bind`, and the options that take a value."""

BIND_ACCESS_OPTIONS: Final = {
    "interface": "listeners accept clients from all interfaces: bind to the address of this one",
    "namespace": "listeners are in the network namespace of the node: start the node in this one",
    "tcp-md5sig": "clients need no TCP signature: restrict the port with a packet filter",
    "verify": "expected `ca-file`: set `client_ca` in `tls` of the listener",
}
"""The advice for the options of `bind` that keep clients out. If one of them is not converted, the
listener refuses everybody.
"""

_PROXY_HEADER_ADVICE: Final = "the PROXY header can have only the extensions in `proxy_tlvs`"
_PASSIVE_CHECK_ADVICE: Final = (
    "only probes decide whether a backend is up, unless its pool has `health.failures`"
)

SERVER_OPTIONS, SERVER_WITH_VALUE = _option_tables(
    {
        "agent-check": "run `meshlb drain` when the agent would report `drain`",
        "check-via-socks4 socks4=": "meshlb connects to backends directly, without a proxy",
        "force-sslv3 force-tlsv10 force-tlsv11": "backends need at least TLS 1.2",
        "check-alpn= check-proto= check-sni=": "probes use the same protocol and name as requests",
        "ciphers= ciphersuites= client-sigalgs= curves= no-tlsv13 sigalgs= ssl-max-ver=": (
            CIPHERS_ADVICE
        ),
        "healthcheck=": _CONNECT_ONLY_ADVICE,
        "maxqueue= minconn=": "see `max_connections` and `queue_timeout` of the pool",
        "resolvers=": RESOLVER_ADVICE,
        "ws=": "WebSockets use HTTP/1.1 to backends",
        "interface= source=": SOURCE_ADDRESS_ADVICE,
        "namespace=": "meshlb connects from the network namespace in which the node runs",
        "observe= on-error=": _PASSIVE_CHECK_ADVICE,
        "proxy-v2-options= set-proxy-v2-tlv-fmt=": _PROXY_HEADER_ADVICE,
        "redir=": "meshlb does not redirect clients to servers",
        "tcp-md5sig=": "connections to backends have no TCP signature",
        "track=": "each pool probes its own backends",
    },
)
"""The advice for the options after the address of a `server`, and the options that take a value."""

UNCONVERTED_SECTIONS: Final = {
    "acme": (
        "set `tls.acme` of the listener, or put the certificates in place with another ACME "
        "client and run `meshlb reload`"
    ),
    "log-forward": "meshlb does not forward logs",
    "peers": "nodes share their sessions once they are in one [cluster]; see the README",
    "program": "have the service manager start the program",
}
"""The advice for sections that do something for clients, and to which no other section refers."""


def is_valid_value(option: str, value: str) -> bool:
    """Return whether the value of an option of `bind` or `server` can be converted."""
    is_flag = option not in _OTHERS_WITH_VALUE.split()
    return is_flag or re.fullmatch(_VALUE_SHAPES.get(option, ".+"), value) is not None


def advice_for(table: Mapping[str, str], keyword: str, text: str) -> str:
    """Return the advice in `table` for `keyword`; empty if its line, `text`, has no effect."""
    if has_no_effect(SourceKind.HAPROXY, text):
        return ""
    return table.get(keyword, NO_COUNTERPART)


def advice_on_global(text: str, *, has_tls: bool) -> str:
    """Return the advice for a line of `global`; `has_tls` says whether any section uses TLS."""
    keyword = text.partition(" ")[0]
    if text.startswith("stats socket "):
        return "use `meshlb status`, `meshlb drain` and the admin API instead" + HARMLESS
    if keyword in GLOBAL_KEYWORDS and keyword.startswith("ssl-") and not has_tls:
        return NO_TLS_ADVICE
    return advice_for(GLOBAL_KEYWORDS, keyword, text)


def advice_on_arguments(text: str) -> str:
    """Return the advice for a line whose arguments are not converted; empty for any other line."""
    advice = next(
        (candidate for regex, candidate in _UNCONVERTED_ARGUMENTS.items() if re.match(regex, text)),
        "",
    )
    return "" if has_no_effect(SourceKind.HAPROXY, text) else advice
