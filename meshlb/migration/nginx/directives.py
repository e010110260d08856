"""Decides what to do about the nginx directives that the import has not converted.

A directive that the `no_effect` module lists is dropped silently. A directive that is known to
refuse nobody becomes a note for the user, with the advice from the tables here. Any other directive
may have been an access rule, so the import fails closed: it refuses the requests to which that
directive applied.

The names are those of nginx's manual and of popular third-party modules.
"""

import re
from collections.abc import Container, Iterator
from pathlib import PurePath
from typing import Final, NamedTuple

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration import defaults
from meshlb.migration.draft import HOW_TO_REFUSE_ADVICE
from meshlb.migration.nginx.syntax import MISSING_FILE_ADVICE, Scope
from meshlb.migration.no_effect import has_no_effect
from meshlb.migration.notes import (
    CIPHERS_ADVICE,
    HARMLESS,
    NO_CACHE_ADVICE,
    NO_COUNTERPART,
    NO_ERROR_PAGE_ADVICE,
    NO_RATE_LIMIT_ADVICE,
    ONE_BACKEND_ADVICE,
    REDIRECT_PREFIX_ADVICE,
    RESOLVER_ADVICE,
    SESSION_TICKETS_ADVICE,
    SOURCE_ADDRESS_ADVICE,
    Notes,
    advice_table,
)
from meshlb.migration.routing.criteria import ALWAYS, Condition

_BODIES_UNCHANGED_ADVICE: Final = "meshlb passes bodies on unchanged"
_COOKIES_UNCHANGED_ADVICE: Final = "meshlb passes the cookies of applications on unchanged"
_REQUESTS_UNCHANGED_ADVICE: Final = (
    "meshlb passes the method and the body of a request on unchanged"
)

_TLS_ADVICE: Final = {
    "ssl_ciphers ssl_conf_command ssl_ecdh_curve": CIPHERS_ADVICE,
    "grpc_ssl_ciphers grpc_ssl_protocols proxy_ssl_ciphers proxy_ssl_protocols": CIPHERS_ADVICE,
    "ssl_session_tickets": SESSION_TICKETS_ADVICE,
    "ssl_stapling": "meshlb does not staple OCSP responses",
}

_HTTP_ADVICE: Final = {
    **_TLS_ADVICE,
    "otel_span_attr otel_span_name": "spans have meshlb's own names and attributes",
    "otel_resource_attr": "set `OTEL_RESOURCE_ATTRIBUTES` in the node's environment",
    "opentelemetry_config": "set `endpoint` and `sample` in `tracing` of the listener",
    "grpc_next_upstream proxy_next_upstream": defaults.RETRIES_ADVICE,
    "grpc_intercept_errors proxy_intercept_errors": "meshlb passes the errors of backends on",
    "limit_req_status": "clients over a limit get 429",
    "merge_slashes": "routes treat several slashes in a row as one",
    "resolver": RESOLVER_ADVICE,
    "real_ip_header set_real_ip_from": "see `trusted_proxies` and `proxy_protocol` of the listener",
    "types": "meshlb has its own list of media types for files",
    "brotli_types gzip_types": f"meshlb compresses all text and similar types{HARMLESS}",
    "proxy_pass_request_body": "meshlb always forwards the body of a request",
    "add_after_body add_before_body ssi sub_filter": _BODIES_UNCHANGED_ADVICE,
    "image_filter js_body_filter xslt_stylesheet": _BODIES_UNCHANGED_ADVICE,
    "add_trailer": "only applications can send trailers",
    "auth_jwt_header_set": "applications do not get this header",
    "charset": "have the applications set it in `Content-Type`",
    "early_hints": "have the applications send early hints",
    "error_page": NO_ERROR_PAGE_ADVICE,
    "expires": "have the applications set `Cache-Control`",
    "grpc_bind proxy_bind": SOURCE_ADDRESS_ADVICE,
    "internal_redirect": "routes cannot redirect internally",
    "js_header_filter": "set `headers` of routes instead",
    "limit_conn": "meshlb can limit how often a client connects, but not how many connections it "
    "has open: see `limit` of listeners",
    "limit_rate proxy_limit_rate": NO_RATE_LIMIT_ADVICE,
    "mirror": ONE_BACKEND_ADVICE,
    "proxy_cache slice": NO_CACHE_ADVICE,
    "proxy_cookie_domain": "`map_locations` of a route replaces only a `Domain` that names the "
    "backend: have the applications set any other",
    "proxy_cookie_flags": f"{_COOKIES_UNCHANGED_ADVICE}, so the applications have to set `Secure`, "
    "`HttpOnly` and `SameSite`",
    "proxy_method proxy_set_body": _REQUESTS_UNCHANGED_ADVICE,
    "proxy_redirect": REDIRECT_PREFIX_ADVICE,
    "proxy_store": "meshlb does not store responses",
    "split_clients": "use the `weight` of backends",
    "tunnel_pass": 'use a listener with `protocol = "forward"` instead',
    "userid": "meshlb does not set this cookie; see `sticky` of pools",
}
"""The advice for unconverted directives of `http`. A key lists names, separated by spaces."""

_ACCESS_DIRECTIVE_NAMES: Final = """
    access_by_lua access_by_lua_block access_by_lua_file app_protect_enable auth_basic auth_digest
    auth_gss auth_jwt auth_jwt_require auth_ldap auth_oidc auth_pam auth_request auth_require deny
    js_access modsecurity rewrite_by_lua rewrite_by_lua_block rewrite_by_lua_file secrulesenabled
    server_rewrite_by_lua_block server_rewrite_by_lua_file ssl_crl ssl_ocsp ssl_reject_handshake
    testcookie grpc_ssl_crl proxy_ssl_crl proxy_pass_request_headers
"""
ACCESS_DIRECTIVES: Final = frozenset(_ACCESS_DIRECTIVE_NAMES.split())
"""Directives that refuse some requests. Others, such as `valid_referers`, leave that to an `if`."""

_ACCESS_RULE_ADVICE: Final = {
    "include": MISSING_FILE_ADVICE,
    **dict.fromkeys(("grpc_ssl_crl", "proxy_ssl_crl"), "meshlb accepts revoked backends too"),
    "proxy_pass_request_headers": "backends would get all headers but cookies and `Authorization`: "
    "name them in `remove_request`",
    "ssl_ocsp": "meshlb does not ask whether certificates of clients are revoked: name the "
    "authority's revocation list in `client_crl` of `tls`",
    "ssl_reject_handshake": "clients that ask for this host get the default certificate",
}
"""Special advice for lost access rules. An `include` is left only if its file is missing."""
_UNKNOWN_DIRECTIVE_ADVICE: Final = f"{NO_COUNTERPART}, and may have refused clients"

_refuses_nobody = re.compile(
    r"""(?:acme|add|ancient|brotli|cache|chunked|client|datadog|dav|debug|echo|fancyindex|fastcgi
    |geoip2?|grpc|gunzip|gzip|health|http2|http3|large|log|modern|more|nchan|opentelemetry
    |opentracing|otel|pagespeed|passenger|proxy|push|real|rtmp|scgi|security_headers|send|set|spdy
    |subs|upload|uwsgi|vhost_traffic|vod|zipkin|zstd)(?:_\w+)?
    |ssl(?!_crl|_verify|_client|\w*_by_lua)\w*|(?:init|exit|body_filter|header_filter|balancer)_\w+
    |alias|autoindex|default_type|empty_gif|etag|f4f|flv|hls|if_modified_since|index|js_periodic
    |ignore_invalid_headers|limit_req\w*|max_headers|max_ranges|mp4|post_action|random_index|root
    |satisfy|stub_status""",
    re.VERBOSE,
).fullmatch
"""Matches the names of further directives that refuse nobody, and so need only a note."""

_is_harmless_with_any_words = re.compile(
    r"\w+_(?:buffering|buffers|size|timeout)|access_log|add_header|brotli|gzip|http2|limit_req"
).fullmatch
"""Matches the converted directives in which no word that is left over can restrict access."""

_DIRECTIVES_BY_FEATURE: Final = {
    "proxy_tls": re.compile(r"proxy_ssl_\w+"),
    "grpc_tls": re.compile(r"grpc_ssl_\w+"),
    "proxy_": re.compile(r"proxy_\w+"),
    "grpc_": re.compile(r"grpc_\w+"),
    "client_ca": re.compile(r"ssl_(?:client_certificate|crl|ocsp\w*|verify_\w+)"),
    "tls": re.compile(r"ssl_\w+"),
    "files": re.compile(r"alias|autoindex|disable_symlinks|index|root"),
    "pool": re.compile(r"more_\w+_input_headers"),
    "compress": re.compile(r"(?:brotli|gzip)_types"),
    "text": re.compile(r"default_type"),
    "tracing": re.compile(r"otel_\w+|opentelemetry\w*"),
    "admission": re.compile(
        r"allow|deny|auth_(?:basic|request)|satisfy|limit_(?:except|req\w*)|client_max_body_size"
        r"|internal|add_header\w*|more_\w+|expires"
    ),
}
"""For each feature that a block may use, the directives that have no effect without it.

The first pattern that matches a name decides. `proxy_` and `grpc_` stand for `proxy_pass` and
`grpc_pass`, `pool` for either, and `admission` for a block whose requests reach nginx's access
phase and are then served.
"""

_STREAM_ADVICE: Final = {
    **_TLS_ADVICE,
    "resolver": RESOLVER_ADVICE,
    "js_filter mqtt_set_connect": "meshlb passes all bytes on unchanged",
    "limit_conn": "meshlb can limit how often a client connects, but not how many "
    "connections it has open: see `limit` of listeners",
    "pass": "set `pool` of the listener instead",
    "proxy_bind": SOURCE_ADDRESS_ADVICE,
    "proxy_download_rate proxy_upload_rate": NO_RATE_LIMIT_ADVICE,
    "proxy_requests": "all datagrams of a client go to one backend until the client is silent",
    "proxy_responses": "all datagrams of a client go to one backend until the client is silent",
    "proxy_session_drop": "open connections stay until the backend closes them",
    "return": "a TCP listener cannot answer clients: have a backend do so",
    "server_name": "meshlb can choose a pool by server name only for TLS that it passes "
    "through: see `sni`",
}
"""Like `_HTTP_ADVICE`, for the directives of `stream`."""

_HTTP_ADVICE_BY_NAME: Final = advice_table(_HTTP_ADVICE)
_STREAM_ADVICE_BY_NAME: Final = advice_table(_STREAM_ADVICE)


class LostAccessRule(NamedTuple):
    """A directive that may have refused clients, and that cannot be converted exactly.

    The import refuses the requests to which it applied, and records it as a `LostRule`.

    Attributes:
        advice: the advice for the user.
        where: narrows the refusal to some of the requests of the directive's block.
    """

    directive: Directive
    advice: str
    where: Condition = ALWAYS


def as_lost_rule(directive: Directive, *, in_stream: bool = False) -> LostAccessRule | None:
    """Return an unconverted directive as a lost access rule; None if it refuses nobody."""
    name = directive.name
    if has_no_effect(SourceKind.NGINX, directive.text):
        return None
    if name.lower() in ACCESS_DIRECTIVES or name in _ACCESS_RULE_ADVICE:
        return LostAccessRule(directive, _ACCESS_RULE_ADVICE.get(name, HOW_TO_REFUSE_ADVICE))
    if name in (_STREAM_ADVICE_BY_NAME if in_stream else _HTTP_ADVICE_BY_NAME) or _refuses_nobody(
        name
    ):
        return None
    return LostAccessRule(directive, _UNKNOWN_DIRECTIVE_ADVICE)


def report_unused(scope: Scope, features: Container[str], notes: Notes) -> Iterator[LostAccessRule]:
    """Yield the lost access rules among the unused directives and words of `scope`; note others.

    `features` has the features that the block uses, which are keys of `_DIRECTIVES_BY_FEATURE`.
    """
    in_stream = scope.blocks[-1].name == "stream"
    for block in scope.use(*scope.blocks):
        yield from report_left_over(block, scope, notes)
    for directive in scope.in_force():
        if scope.usage.is_read(directive, scope.handling_block):
            yield from report_left_over(directive, scope, notes)
            continue
        required_feature = next(
            (
                feature
                for feature, pattern in _DIRECTIVES_BY_FEATURE.items()
                if pattern.fullmatch(directive.name)
            ),
            "",
        )
        if required_feature and required_feature not in features:
            continue  # It had no effect in nginx either.
        if lost_rule := as_lost_rule(directive, in_stream=in_stream):
            yield lost_rule
        elif advice := advice_for(directive, in_stream=in_stream):
            notes.add(directive.place, directive.text if in_stream else directive.name, advice)


def report_left_over(directive: Directive, scope: Scope, notes: Notes) -> Iterator[LostAccessRule]:
    """Note the words left in `directive`, or yield it as a lost rule if they may restrict."""
    if words := scope.usage.left_over(directive, scope.handling_block):
        advice = f"`{' '.join(words)}` is not converted in this line"
        if _is_harmless_with_any_words(directive.name):
            notes.add_for_line(directive, advice)
        else:
            yield LostAccessRule(directive, f"{advice}, and may restrict access")


def advice_for(directive: Directive, *, in_stream: bool = False) -> str:
    """Return the advice for an unconverted directive; empty if it has no effect."""
    if directive.name == "include":
        return MISSING_FILE_ADVICE
    if has_no_effect(SourceKind.NGINX, directive.text):
        return ""
    if directive.name == "types" and PurePath(directive.place.file).name == "mime.types":
        return _HTTP_ADVICE_BY_NAME["types"] + HARMLESS
    return (_STREAM_ADVICE_BY_NAME if in_stream else _HTTP_ADVICE_BY_NAME).get(
        directive.name, NO_COUNTERPART
    )
