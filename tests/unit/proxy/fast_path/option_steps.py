"""The steps of a plan that each option becomes, or the reason why it needs none."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final

from meshlb.config.schema import ListenerSettings, PoolSettings, RouteSettings, Table
from meshlb.proxy.plans.steps import Do

_PLACE: Final = ("host", "path", "exact", "host_regex", "path_regex")
_FIELD_CONDITIONS: Final = (
    *("method", "header", "cookie", "query"),
    *("header_regex", "cookie_regex", "query_regex"),
    *("certificate", "certificate_regex"),
)


class Without(Enum):
    """Why an option becomes no step."""

    EFFECT = auto()
    """It applies before the first request of a connection, or to other things than exchanges."""
    PLACE = auto()
    """It decides for which hosts and paths a route is tried, and in which order."""
    CONDITION = auto()
    """It becomes facts in the key of `Plan.conditions`."""
    READING = auto()
    """It decides how every request is read, before its route is known."""
    LOG = auto()
    """It becomes `Plan.log`."""
    TIMER = auto()
    """Python takes an exchange over before the option can matter."""


Entry = Without | tuple[Do, ...] | Mapping[str, Any]
"""What an option becomes: no step, some of these steps, or what its own options become."""

_HEADERS: Final[Mapping[str, Entry]] = {
    "set_request": (Do.REMOVE, Do.ADD, Do.ADD_IF_CERTIFICATE),
    "add_request": (Do.ADD,),
    "default_request": (Do.ADD_IF_MISSING,),
    "remove_request": (Do.REMOVE,),
    "set_response": (Do.REMOVE, Do.PREPEND, Do.ADD),
    "add_response": (Do.ASK_IF_FIELD, Do.PREPEND, Do.ADD),
    "default_response": (Do.ADD_IF_MISSING,),
    "remove_response": (Do.REMOVE,),
    "set_on_status": (Do.BY_STATUS,),
    "add_on_status": (Do.BY_STATUS,),
}

_BUFFERS: Final[Mapping[str, Entry]] = {
    "buffer_requests": (Do.LEAVE_UNLESS_WHOLE,),
    "buffer_responses": (Do.LEAVE_IF_STREAM,),
}

_CLIENT_CERTIFICATES: Final[Mapping[str, Entry]] = dict.fromkeys(
    ("client_ca", "client_verify", "client_verify_depth", "client_crl"), (Do.LEAVE_UNLESS,)
)

_LISTENER: Final[Mapping[str, Entry]] = {
    **dict.fromkeys(("name", "bind", "http2", "sni", "split", "proxy_protocol"), Without.EFFECT),
    "proxy_protocol_from": Without.EFFECT,
    "tls": {
        **dict.fromkeys(("cert", "key", "certificates", "acme"), Without.EFFECT),
        **dict.fromkeys(("min_version", "resumption"), Without.EFFECT),
        **_CLIENT_CERTIFICATES,
        "hosts": {**_CLIENT_CERTIFICATES, "names": (Do.LEAVE_UNLESS,)},
    },
    "max_connections": Without.EFFECT,
    **dict.fromkeys(("from_", "not_from"), Without.READING),
    "refuse_status": (Do.ANSWER,),
    "limit": dict.fromkeys(("connections", "per_s", "burst"), Without.EFFECT),
    "error_pages": (Do.ANSWER,),
    **dict.fromkeys(("pool", "routes", "first_route_wins", "ingress"), Without.PLACE),
    **dict.fromkeys(("trusted_proxies", "client_header", "max_head_bytes"), Without.READING),
    **dict.fromkeys(("access_log", "access_log_format"), Without.LOG),
    "access_log_only": dict.fromkeys(("status_from", "slower_than_s"), Without.LOG),
    "tracing": {
        **dict.fromkeys(("endpoint", "service"), Without.EFFECT),
        **dict.fromkeys(("sample", "follow", "by_default"), (Do.TRACE,)),
    },
    "timeouts": dict.fromkeys(("head_s", "idle_s", "tunnel_idle_s"), Without.TIMER),
    "drop_underscore_headers": Without.READING,
    "abort_on_close": Without.TIMER,
    "login_host": (Do.LEAVE, Do.ASK),
    "trusted_headers": (Do.ASK_IF_FIELD, Do.REMOVE, Do.LEAVE_IF_FIELD),
    "headers": _HEADERS,
    "compress": (Do.COMPRESS,),
}

_ROUTE: Final[Mapping[str, Entry]] = {
    **dict.fromkeys(_PLACE, Without.PLACE),
    **dict.fromkeys(("from_", "not_from", "scheme", *_FIELD_CONDITIONS), Without.CONDITION),
    "unless": dict.fromkeys((*_PLACE, *_FIELD_CONDITIONS), Without.CONDITION),
    "also": dict.fromkeys((*_PLACE, *_FIELD_CONDITIONS), Without.CONDITION),
    "pool": (Do.SEND,),
    "split": (Do.SPLIT, Do.SEND),
    **dict.fromkeys(("files", "fallback", "ending", "listing"), (Do.LOOK_FOR_FILE,)),
    "strip_prefix": (Do.SET_TARGET, Do.ADD, Do.ASK_IF_FIELD),
    "rewrite": (Do.SET_TARGET,),
    "map_locations": (Do.ASK_IF_FIELD, Do.LEAVE_IF_LINE_HAS),
    "map_cookies": (Do.ASK_IF_COOKIES_REPEAT, Do.ASK_IF_FIELD),
    "limit": dict.fromkeys(("requests", "per_s", "burst", "by", "name", "group"), (Do.LIMIT_RATE,)),
    "require_certificate": (Do.LEAVE_UNLESS,),
    "max_body_bytes": (Do.LIMIT_BODY,),
    "trace": (Do.TRACE,),
    **dict.fromkeys(("retry_on", "retries", "retry_backoff_s"), (Do.BY_STATUS,)),
    **dict.fromkeys(("timeout_s", "try_timeout_s"), (Do.CHECK_WITHIN,)),
    "redirect_always": (Do.ANSWER,),
    **_BUFFERS,
    "compress": (Do.COMPRESS,),
    **dict.fromkeys(("users_file", "realm", "pass_password"), (Do.LOG_IN,)),
    "headers": _HEADERS,
    "cors": dict.fromkeys(
        ("origins", "methods", "headers", "expose", "credentials", "exclusive", "max_age_s"),
        (Do.ANSWER, Do.ASK_IF_FIELD, Do.ADD),
    ),
    "answer": dict.fromkeys(("status", "text", "type_"), (Do.ANSWER,)),
    **dict.fromkeys(("refuse", "redirect", "redirect_status", "error_pages"), (Do.ANSWER,)),
}

POOL_OPTIONS: Final[Mapping[str, Entry]] = {
    **dict.fromkeys(("health", "discover", "resolvers", "transparent"), Without.EFFECT),
    "proxy_tlvs": Without.EFFECT,
    **dict.fromkeys(("connect_timeout_s", "queue_timeout_s"), Without.TIMER),
    **dict.fromkeys(("response_timeout_s", "stream_timeout_s"), (Do.CHECK_WITHIN,)),
    **dict.fromkeys(("balance", "hash_by", "protocol", "max_connections"), (Do.SEND,)),
    "tls": {
        **dict.fromkeys(("ca", "verify", "server_name", "cert", "key", "min_version"), (Do.SEND,)),
        "alt_names": (Do.SEND,),
    },
    **dict.fromkeys(
        ("proxy_protocol", "slow_start_s", "close_when_down", "close_backups"), (Do.SEND,)
    ),
    **_BUFFERS,
    "sessions_of": (Do.SEND,),
    "sticky": {
        **dict.fromkeys(("by", "name", "ttl_s", "max_age_s", "path", "secure"), (Do.SEND,)),
        **dict.fromkeys(("persistent", "same_site", "partitioned", "domain"), (Do.SEND,)),
        **dict.fromkeys(
            ("shared", "regex", "ignore_case", "ipv4_prefix", "ipv6_prefix"), (Do.SEND,)
        ),
        "learn": (Do.SEND, Do.EXPECT_ID, Do.LEARN_IF_POST),
        "jwt_claim": (Do.SEND,),
        "failover": (Do.SEND,),
        **dict.fromkeys(("save_time_s", "finish_time_s"), (Do.SEND,)),
    },
    "old_proxy": {
        **dict.fromkeys(("cookie", "attributes", "hash", "mapped_ipv4", "key_length"), (Do.SEND,)),
        **dict.fromkeys(("part", "set_cookie"), (Do.CUT_COOKIE_PREFIX, Do.ASK_IF_COOKIE_SET)),
        "hash_of": (Do.SEND,),
        "servers": dict.fromkeys(("name", "cookie", "weight", "address"), (Do.SEND,)),
    },
    "backends": {
        **dict.fromkeys(("name", "address", "weight", "zone", "backup", "sticky"), (Do.SEND,)),
        "health": Without.EFFECT,
        "proxy_protocol": (Do.SEND,),
    },
}

OPTIONS: Final[Mapping[type[Table], Mapping[str, Entry]]] = {
    ListenerSettings: _LISTENER,
    RouteSettings: _ROUTE,
    PoolSettings: POOL_OPTIONS,
}
