"""What becomes of each keyword of HAProxy's configuration manual: nobody loses a thing unsaid.

The keywords are those of its sections 4.1 (proxies), 4.3 (actions), 5.1 (`bind`) and 5.2
(`server`), in version 3.5, which has those of 2.x too.
"""

import re
from collections.abc import Iterator

import pytest

from meshlb.migration.convert import Conversion
from meshlb.migration.haproxy.keywords import BIND_WITH_VALUE, SERVER_WITH_VALUE
from tests.unit.migration.importing import imported

FATES = r"""
[proxy carried]
balance leastconn; bind :81; compression algo gzip; default-server inter 5s; maxconn 100;
redirect scheme https; server s2 10.0.0.2:80; server-template s 3 app.test:80;
stick match src; stick on src; unique-id-header X-Unique-ID; unique-id-header X-Request-ID;
timeout http-keep-alive 2m
[proxy closed]
quic-initial reject
[proxy noted]
be-unpublished; capture cookie SID len 10; capture request header Host len 10; capture
response header Server len 10; crt /a.pem; errorfile 503 /a.http; errorfiles
errs; errorloc 503 http://a/; errorloc302 503 http://a/; errorloc303 503 http://a/;
external-check command /bin/true; external-check path; force-persist; force-be-switch;
filter trace; http-error status 404; http-send-name-header X-Server; ignore-persist;
log-format %ci; monitor fail if { nbsrv lt 1 }; monitor-uri /up; persist rdp-cookie;
rate-limit sessions 100; retry-on; source 10.0.0.9; use-fcgi-app php; use-server s1 if {
path /a }; log 10.0.0.9 local0; retries 0; no option redispatch; http-reuse never;
option forwardfor if-none; unique-id-format %ci:%cp; timeout odd 1s;
stick on src if HTTP_1.0; compression direction request
[proxy silent]
acl a path /a; backlog; cookie SRV insert; default_backend app; hash-type consistent; log global;
retries 3; stick store-response res.cook(a); stick-table type ip size 1m expire 30m
[option carried]
forwardfor header X-C; http-buffer-request; httpchk GET /up; redis-check; smtpchk; ssl-hello-chk;
mysql-check
[option closed]
checkcache
[option noted]
external-check; h1-case-adjust-bogus-client; h1-case-adjust-bogus-server;
http-restrict-req-hdr-names; httplog; httpslog; ldap-check;
originalto; persist; forwarded; pgsql-check; spop-check; tcplog
[option silent]
abortonclose; allbackups; dontlognull; httpclose; tcp-check; tcpka
[http-request closed]
auth; close; deny; dgram-drop; reject; return; silent-drop; tarpit; use-service
[http-request noted]
add-acl; add-header; add-headers-bin; attach-srv; cache-store; cache-use; capture; del-acl;
del-header; del-headers-bin; del-map; do-resolve; early-hint; expect-netscaler-cip;
expect-proxy; normalize-uri; pause; redirect; replace-header; replace-path; replace-pathq;
replace-uri; replace-value; send-retry; send-spoe-group; set-bandwidth-limit; set-bc-mark;
set-bc-tos;
set-dst; set-dst-port; set-fc-mark; set-fc-tos; set-header; set-headers-bin; set-map;
set-mark; set-method; set-path; set-pathq; set-query; set-src; set-src-port; set-status;
set-timeout; set-tos; set-uri; switch-mode;
wait-for-body
[http-request silent]
accept; allow; sc-add-gpc; set-log-level; set-var; track-sc0; wait-for-handshake
[bind carried]
accept-proxy; maxconn
[bind closed]
interface; namespace; tcp-md5sig
[bind noted]
strict-sni; accept-netscaler-cip; ca-ignore-err; ca-sign-file; crt; crt-list; crt-ignore-err;
default-crt; force-sslv3; force-tlsv10; force-tlsv11; generate-certificates; no-tlsv13;
quic-cc-algo; quic-force-retry; quic-socket; ssl; transparent; ciphers; no-tls-tickets
[bind silent]
alpn; backlog; ca-file; id; mode; no-sslv3; ssl-min-ver; v6only; verify
[server carried]
no-check;
backup; inter; maxconn; rise; send-proxy; send-proxy-v2; slowstart; weight; check-ssl;
on-marked-down; on-marked-up; check-send-proxy
[server noted]
addr; agent-check; check-via-socks4; disabled; force-sslv3; force-tlsv10;
force-tlsv11; healthcheck; namespace; observe; on-error;
redir; proxy-v2-options; source; ssl; socks4; tcp-md5sig; track;
ciphers; minconn; maxqueue; resolvers; send-proxy-v2-ssl
[server silent]
agent-port; alpn; ca-file; check; cookie; crl-file; crt; enabled; fall; id;
no-ssl; non-stick; port; sni; ssl-min-ver; stick; verify; verifyhost
"""
"""`carried`: the new file has it. `closed`: it kept somebody out, so it is `CLOSED NOW`. `noted`: a
note says what is missing. `silent`: nobody loses anything by it, or it says nothing alone; of these
there are some of each kind."""

CONFIGURATION = """
defaults
    mode http
frontend plain
    bind :8080
    default_backend app
frontend www
    bind :80 {bind}
    {frontend}
    default_backend app
backend app
    {backend}
    server s1 10.0.0.1:80 check {server}
"""
OF_BACKENDS = re.compile(
    r"balance|cookie|default-server|external-check|force-persist|fullconn|hash-|http-reuse|"
    r"http-send-name-header|ignore-persist|load-server|max-keep-alive-queue|option (?:allbackups|"
    r"checkcache|external|[\w-]+chk|\w+-check)|persist|retr|server|source|srvtcpka|stick|use-fcgi-app|"
    r"use-server"
)
ARGUMENTS = {"accept": "", "allow": "", "redirect": "location /x"} | dict.fromkeys(
    ("del-header", "set-path", "set-pathq", "set-uri"), "x"
)
VALUES = {
    "alpn": "http/1.1",
    "ssl-min-ver": "TLSv1.2",
    "verify": "none",
    "inter": "5s",
    "port": "80",
    "weight": "5",
    "on-marked-down": "shutdown-sessions",
    "on-marked-up": "shutdown-backup-sessions",
}


def converted(**lines: str) -> Conversion:
    places = {"bind": "", "frontend": "", "backend": "", "server": "", **lines}
    text = CONFIGURATION.format(**places)
    return imported(text)


def lines_with(place: str, keyword: str) -> dict[str, str]:
    """The keyword where it belongs, with a value where it needs one."""
    if place == "http-request":
        return {"frontend": f"http-request {keyword} {ARGUMENTS.get(keyword, 'x y')} if HTTP_1.0"}
    if place in ("bind", "server"):
        needs_value = keyword in (BIND_WITH_VALUE if place == "bind" else SERVER_WITH_VALUE)
        return {place: f"{keyword} {VALUES.get(keyword, '3')}" if needs_value else keyword}
    line = f"option {keyword}" if place == "option" else keyword
    return {"backend" if OF_BACKENDS.match(line) else "frontend": line}


def rows() -> Iterator[tuple[str, str, str]]:
    for part in FATES.strip().split("[")[1:]:
        head, _, keywords = part.partition("]")
        place, fate = head.split()
        yield from ((place, " ".join(each.split()), fate) for each in keywords.split(";"))


def fate_of(found: Conversion) -> str:
    notes = list(found.notes.lines())
    if any("CLOSED NOW" in note for note in notes):
        return "closed"
    if notes:
        return "noted"
    return "silent" if found.text == converted().text else "carried"


@pytest.mark.parametrize(("place", "keyword", "fate"), list(rows()))
def test_each_keyword_is_imported_noted_or_known_to_be_harmless(
    place: str, keyword: str, fate: str
) -> None:
    assert fate_of(converted(**lines_with(place, keyword))) == fate


def test_a_keyword_of_a_later_manual_is_named() -> None:
    for place in ("frontend", "backend", "bind", "server"):
        (note,) = converted(**{place: "brand-new"}).notes.lines()
        assert "brand-new" in note
        assert "has no counterpart in meshlb" in note
        assert ("CLOSED NOW" in note) == (place != "server")
