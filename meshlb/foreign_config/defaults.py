"""Holds the advice on defaults of other proxies that meshlb does not share.

No line of the imported file shows these differences, but applications rely on them. A reader
reports a difference only where the file leaves the old default in force.
"""

from typing import Final

NOT_REPEATED: Final = (
    "meshlb tries another backend only if the first cannot have begun with the request, and not "
    "after an error or a time-out"
)
UNDERSCORES: Final = (
    "applications now get headers with `_` in their names, which nginx dropped: list in "
    "`remove_request` those that they trust"
)
LOGS: Final = "set `access_log` of the listener to log each request"
LOG_FORMAT: Final = (
    "the lines of an `access_log` are JSON with meshlb's own fields: see `access_log_format`"
)
HALF_CLOSE: Final = (
    "meshlb aborts a request when its client closes: set `abort_on_close = false` to finish it"
)

OF_NGINX: Final = {
    "client_max_body_size 1m": "larger bodies are accepted: set `max_body` of the routes",
    "proxy_next_upstream error timeout": NOT_REPEATED,
    "underscores_in_headers off": UNDERSCORES,
    "proxy_hide_header Server": "clients see the `Server` and `X-Accel-*` headers of applications: "
    "list them in `remove_response`",
    "keepalive_timeout 75s": "idle clients are closed after 60 s: behind a load balancer, set "
    "`timeouts.idle` above its own",
    "client_header_timeout 60s": "clients have 10 s to send request headers: see `timeouts.head`",
    "proxy_connect_timeout 60s": "backends have 5 s to accept: see `connect_timeout`",
    "access_log on": LOGS,
}
"""The advice for each default of an nginx `location` with `proxy_pass`."""

OF_INGRESS_NGINX: Final = {
    "proxy-body-size 1m": OF_NGINX["client_max_body_size 1m"],
    "proxy-next-upstream error timeout": NOT_REPEATED,
    "enable-underscores-in-headers false": UNDERSCORES,
    "the controller's ConfigMap": "its settings, such as `global-auth-url`, are not carried over",
}

OF_HAPROXY_FRONTENDS: Final = {
    "timeout client": "silent clients are closed after a minute, tunnels after an hour: see "
    "`timeouts`",
    "timeout http-request": "clients have 10 s to send request headers: see `timeouts.head`",
    "option abortonclose": HALF_CLOSE,
}
"""The advice for an HTTP frontend of HAProxy that lacks one of these lines."""

OF_HAPROXY_BACKENDS: Final = {
    "timeout connect": "backends have 5 s to accept: see `connect_timeout`",
    "timeout server": "backends have a minute to respond: see `response_timeout`",
    "option redispatch": "a session moves if its backend does not accept connections",
}
"""The advice for a backend of HAProxy that lacks one of these lines."""

NOT_CHECKED: Final = "meshlb probes every backend, by opening a connection: see `health`"
NO_ALPN: Final = "HAProxy 2.8 and later offered HTTP/2: set `http2 = true`"
ONLY_THE_PAGE: Final = "meshlb sends its body and media type, but not its status or other headers"

DOT_SEGMENT: Final = r"/\.\.(?:/|$)"
"""Matches a path that has the segment `..`."""

NO_DOT_SEGMENTS: Final = {"paths may have `..`": "a route refuses them, as they bypass a rule"}
"""The difference to report if the import adds a route that refuses paths with `DOT_SEGMENT`."""
