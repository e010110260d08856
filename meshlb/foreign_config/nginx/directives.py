"""Lists the directives of nginx that no reader converts, with the advice for notes.

The names are those of nginx' manual and of popular third-party modules. A directive either has
advice on what to do instead, or has refused requests. Any other one becomes a note too, unless
`no_effect` lists it.
"""

from typing import Final

from meshlb.foreign_config import defaults
from meshlb.foreign_config.draft import REFUSED
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.no_effect import has_no_effect
from meshlb.foreign_config.notes import (
    NO_COUNTERPART,
    NO_PAGE,
    NO_RATE,
    NOT_CACHED,
    ONE_BACKEND,
    OWN_ADDRESS,
    OWN_TLS,
    RESOLVER,
    TICKETS,
    table,
)
from meshlb.foreign_config.source import SourceKind

_BODIES: Final = "meshlb passes bodies on unchanged"
_COOKIES: Final = "meshlb passes the cookies of applications on unchanged"
_REQUESTS: Final = "meshlb passes the method and the body of a request on unchanged"

_TLS: Final = {
    "ssl_ciphers ssl_conf_command ssl_ecdh_curve": OWN_TLS,
    "grpc_ssl_ciphers grpc_ssl_protocols proxy_ssl_ciphers proxy_ssl_protocols": OWN_TLS,
    "ssl_session_tickets": TICKETS,
    "ssl_stapling": "meshlb does not staple OCSP responses",
}

_NOTED: Final = {
    **_TLS,
    "otel_span_attr otel_span_name": "spans have meshlb's own names and attributes",
    "otel_resource_attr": "set `OTEL_RESOURCE_ATTRIBUTES` in the node's environment",
    "opentelemetry_config": "set `endpoint` and `sample` in `tracing` of the listener",
    "grpc_next_upstream proxy_next_upstream": defaults.NOT_REPEATED,
    "grpc_intercept_errors proxy_intercept_errors": "meshlb passes the errors of backends on",
    "limit_req_status": "clients over a limit get 429",
    "merge_slashes": "routes treat several slashes in a row as one",
    "resolver": RESOLVER,
    "ssl_reject_handshake": "clients that ask for this host get the default certificate",
    "types": "meshlb has its own list of media types for files",
    "underscores_in_headers": defaults.UNDERSCORES,
    "proxy_pass_request_body": "meshlb always forwards the body of a request",
    "proxy_pass_request_headers": "backends get neither cookies nor `Authorization`, but all "
    "other headers: name these in `remove_request`",
    "add_after_body add_before_body ssi sub_filter": _BODIES,
    "image_filter js_body_filter xslt_stylesheet": _BODIES,
    "add_trailer": "only applications can send trailers",
    "auth_jwt_header_set": "applications do not get this header",
    "charset": "have the applications set it in `Content-Type`",
    "early_hints": "have the applications send early hints",
    "error_page": NO_PAGE,
    "expires": "have the applications set `Cache-Control`",
    "grpc_bind proxy_bind": OWN_ADDRESS,
    "internal_redirect": "routes cannot redirect internally",
    "js_header_filter": "set `headers` of routes instead",
    "limit_conn": "meshlb can limit how often a client connects, but not how many connections it "
    "has open: see `limit` of listeners",
    "limit_rate proxy_limit_rate": NO_RATE,
    "mirror": ONE_BACKEND,
    "proxy_cache slice": NOT_CACHED,
    "proxy_cookie_domain": _COOKIES,
    "proxy_cookie_flags": f"{_COOKIES}, so the applications have to set `Secure`, `HttpOnly` and "
    "`SameSite`",
    "proxy_method proxy_set_body": _REQUESTS,
    "proxy_redirect": "meshlb passes redirects on unchanged; applications find the scheme in "
    "X-Forwarded-Proto, and the host in Host",
    "proxy_store": "meshlb does not store responses",
    "split_clients": "use the `weight` of backends",
    "tunnel_pass": 'use a listener with `protocol = "forward"` instead',
    "userid": "meshlb does not set this cookie; see `sticky` of pools",
}

_REFUSING_WORDS: Final = """
    access_by_lua access_by_lua_block access_by_lua_file app_protect_enable auth_basic auth_digest
    auth_gss auth_jwt auth_jwt_require auth_ldap auth_oidc auth_pam auth_request auth_require deny
    js_access modsecurity rewrite_by_lua rewrite_by_lua_block rewrite_by_lua_file secrulesenabled
    ssl_ocsp testcookie
"""
REFUSING: Final = frozenset(_REFUSING_WORDS.split())
"""Directives that refuse some requests. Others, such as `valid_referers`, leave that to an `if`."""

_REVOKED: Final = (
    "revoked certificates of clients are accepted: name the authority's revocation list in "
    "`client_crl` of `tls`"
)

_READ_WORDS: Final = """
    add_header add_header_inherit alias allow api client_max_body_size content_by_lua
    autoindex client_body_timeout client_header_timeout content_by_lua_block default_type index
    large_client_header_buffers proxy_ignore_client_abort send_timeout
    proxy_buffering proxy_request_buffering
    content_by_lua_file fastcgi_pass grpc_connect_timeout grpc_hide_header grpc_pass
    grpc_read_timeout grpc_send_timeout grpc_set_header grpc_ssl_certificate
    grpc_ssl_certificate_key grpc_ssl_crl grpc_ssl_name grpc_ssl_trusted_certificate
    grpc_ssl_verify http2 if include internal js_content limit_except limit_req listen location map
    geo brotli gzip memcached_pass more_clear_headers more_clear_input_headers more_set_headers
    more_set_input_headers perl proxy_connect_timeout proxy_cookie_path proxy_hide_header
    proxy_pass proxy_read_timeout proxy_send_timeout proxy_set_header proxy_ssl_certificate
    proxy_ssl_certificate_key proxy_ssl_crl proxy_ssl_name proxy_ssl_trusted_certificate
    proxy_ssl_verify real_ip_header return rewrite root satisfy scgi_pass server server_name set
    set_real_ip_from ssl ssl_certificate ssl_certificate_key ssl_client_certificate ssl_protocols
    ssl_crl ssl_verify_client ssl_verify_depth stub_status try_files upstream upstream_conf
    uwsgi_pass access_log opentelemetry opentelemetry_propagate otel_exporter otel_service_name
    otel_trace otel_trace_context health_check
"""

_HTTP: Final = table(f"{_READ_WORDS} {_REFUSING_WORDS}", _NOTED)

_STREAM: Final = table(
    """
    allow include listen map proxy_connect_timeout proxy_next_upstream proxy_pass proxy_protocol
    proxy_ssl proxy_ssl_certificate proxy_ssl_certificate_key proxy_ssl_crl proxy_ssl_name
    proxy_ssl_verify proxy_timeout server set set_real_ip_from ssl_certificate ssl_certificate_key
    ssl_client_certificate ssl_crl ssl_protocols ssl_verify_client ssl_verify_depth upstream
    health_check access_log
    """,
    {
        **_TLS,
        "resolver": RESOLVER,
        "geo js_preread": "a TCP listener can only test the server name of TLS",
        "js_filter mqtt_set_connect": "meshlb passes all bytes on unchanged",
        "limit_conn": "meshlb can limit how often a client connects, but not how many "
        "connections it has open: see `limit` of listeners",
        "pass": "set `pool` of the listener instead",
        "proxy_bind": OWN_ADDRESS,
        "proxy_download_rate proxy_upload_rate": NO_RATE,
        "proxy_requests": "all datagrams of a client go to one backend until the client is silent",
        "proxy_responses": "all datagrams of a client go to one backend until the client is silent",
        "proxy_session_drop": "open connections stay until the backend closes them",
        "return": "a TCP listener cannot answer clients: have a backend do so",
        "server_name": "meshlb can choose a pool by server name only for TLS that it passes "
        "through: see `sni`",
        "split_clients": "use the `weight` of backends",
    },
)
"""The directives of the `stream` modules."""

STREAM_REFUSING: Final = ("deny", "js_access", "ssl_ocsp", "ssl_reject_handshake")


def instead_of_refusing(name: str) -> str:
    """Return the advice for a directive that refused some requests."""
    return _REVOKED if name == "ssl_ocsp" else REFUSED


def instead_of(directive: Directive, *, in_stream: bool = False) -> str:
    """Return the advice for a directive; empty if it is read elsewhere, or has no effect."""
    name, words = directive.name, directive.words
    if name == "ssl_verify_client" and directive.value == "optional_no_ca":
        return "meshlb asks only for certificates that it verifies: see `client_ca` in `tls`"
    if name == "ssl_protocols" and {"SSLv3", "TLSv1", "TLSv1.1"}.intersection(words):
        return "clients need at least TLS 1.2"
    if has_no_effect(SourceKind.NGINX, directive.text):
        return ""
    return (_STREAM if in_stream else _HTTP).get(name, NO_COUNTERPART)
