"""Holds the advice on defaults of other proxies that meshlb does not share.

No line of the imported file shows these differences, but applications rely on them. A reader
reports a difference only where the file leaves the old default in force.
"""

from typing import Final

RETRIES_ADVICE: Final = (
    "meshlb tries another backend only if the first cannot have begun with the request, and not "
    "after an error or a time-out"
)
ACCESS_LOG_ADVICE: Final = "set `access_log` of the listener to log each request"
LOG_FORMAT_ADVICE: Final = (
    "the lines of an `access_log` are JSON with meshlb's own fields: see `access_log_format`"
)
HALF_CLOSE_ADVICE: Final = (
    "meshlb aborts a request when its client closes: set `abort_on_close = false` to finish it"
)

NGINX_DEFAULTS: Final = {
    "proxy_next_upstream error timeout": RETRIES_ADVICE,
    "proxy_hide_header Server": "clients see the `Server` and `X-Accel-*` headers of applications: "
    "list them in `remove_response`",
    "keepalive_timeout 75s": "idle clients are closed after 60 s: behind a load balancer, set "
    "`timeouts.idle` above its own",
    "client_header_timeout 60s": "clients have 10 s to send request headers: see `timeouts.head`",
    "proxy_connect_timeout 60s": "backends have 5 s to accept: see `connect_timeout`",
    "access_log on": ACCESS_LOG_ADVICE,
}
"""The advice for each default of an nginx `location` with `proxy_pass`."""

NO_UPGRADE_DEFAULT: Final = {
    'proxy_set_header Upgrade ""': "meshlb passes WebSockets on in every route to a backend"
}
"""The difference to report for a `location` that does not pass `Upgrade` on."""

INGRESS_NGINX_DEFAULTS: Final = {
    "proxy-body-size 1m": "larger bodies are accepted: set `max_body` of the routes",
    "proxy-next-upstream error timeout": RETRIES_ADVICE,
    "the controller's ConfigMap": "its settings, such as `global-auth-url`, are not carried over",
}

HAPROXY_FRONTEND_DEFAULTS: Final = {
    "timeout client": "silent clients are closed after a minute, tunnels after an hour: see "
    "`timeouts`",
    "timeout http-request": "clients have 10 s to send request headers: see `timeouts.head`",
    "option abortonclose": HALF_CLOSE_ADVICE,
}
"""The advice for an HTTP frontend of HAProxy that lacks one of these lines."""

HAPROXY_BACKEND_DEFAULTS: Final = {
    "timeout connect": "backends have 5 s to accept: see `connect_timeout`",
    "timeout server": "backends have a minute to respond: see `response_timeout`",
    "option redispatch": "a session moves if its backend does not accept connections",
}
"""The advice for a backend of HAProxy that lacks one of these lines."""

NO_CHECK_ADVICE: Final = "meshlb probes every backend, by opening a connection: see `health`"
UNCHECKED_SERVER_ADVICE: Final = (
    "now gets no clients unless it passes the check of the other servers too: see `health`"
)
NO_ALPN_ADVICE: Final = "HAProxy 2.8 and later offered HTTP/2: set `http2 = true`"
ERRORFILE_ADVICE: Final = (
    "meshlb sends its body and media type, but not its status or other headers"
)

DOT_SEGMENT: Final = r"/\.\.(?:/|$)"
"""Matches a path that has the segment `..`."""

DOT_SEGMENT_DEFAULT: Final = {"paths may have `..`": "a route refuses them, as they bypass a rule"}
"""The difference to report if the import adds a route that refuses paths with `DOT_SEGMENT`."""
