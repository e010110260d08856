"""Translates the annotations that apply at each path of an Ingress: access, limits and headers.

They apply in the order of nginx's phases: redirect, redirect to HTTPS, address lists, login.
"""

import functools
import ipaddress
import re
from collections.abc import Iterator, Sized
from dataclasses import field
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import REQUESTS_MAX
from meshlb.config.values.kinds import show_size
from meshlb.core.networks import Networks, network_text
from meshlb.foreign_syntax.nginx.templates import has_literal_brace
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.cors import cors_options
from meshlb.kubernetes.translation.objects import Options, RejectedError, option_kind, schema_error
from meshlb.records import dataclass

NETWORKS_MAX: Final = 20_000
"""The most networks in one list; an annotation can hold about as many. A longer list is rejected.
"""

DEFAULT_BURST_MULTIPLIER: Final = 5
"""The default of `limit-burst-multiplier` in ingress-nginx."""

BUFFER_OPTIONS: Final = {
    "proxy-request-buffering": "buffer_requests",
    "proxy-buffering": "buffer_responses",
}
"""The option of a route for each annotation about buffers."""

_ALL_ADDRESSES: Final = {"0.0.0.0/0", "::/0"}
_NO_NETWORKS: Final = Networks(())
_SIZE: Final = re.compile(r"(\d{1,12})([kmg]?)", re.ASCII)
_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_HOST_VARIABLE: Final = re.compile(r"\$(?:best_http_|http_)?host\b")
"""Matches the nginx variables for the host that the client has requested."""
_REDIRECTS: Final = (("temporal-redirect", 302, 307), ("permanent-redirect", 301, 308))
"""The annotations for redirects, as (name, default status, highest valid status); the first wins.
"""


@dataclass(slots=True)
class Policy:
    """The rules that the annotations of one Ingress set for each of its paths.

    Attributes:
        redirect: the options of a route that redirects all requests; empty if there is none.
        wants_https: whether clients are redirected to HTTPS if the host has TLS.
        forces_https: whether they are redirected even if it has no TLS.
        allowed: the allow list of client networks; if it is empty, all clients are allowed.
        denied: the deny list of client networks.
        limit_exempt: the client networks to which the rate limit does not apply.
        satisfies_any: nginx's `satisfy any`: clients on the allow list need no login, and all
            others get in with a login.
        cors: the CORS options, for all of its routes, including those that refuse clients.
        options: the options for each route that leads to a pool, except for the login.
        login: the route options for the login.
    """

    redirect: Options = field(default_factory=dict)
    wants_https: bool = True
    forces_https: bool = False
    allowed: Networks = _NO_NETWORKS
    denied: Networks = _NO_NETWORKS
    limit_exempt: Networks = _NO_NETWORKS
    satisfies_any: bool = False
    cors: Options = field(default_factory=dict)
    options: Options = field(default_factory=dict)
    login: Options = field(default_factory=dict)

    @property
    def repeated_lists(self) -> list[Sized]:
        """The address and CORS lists, which may be long and are repeated for each path."""
        cors_lists = (
            value for value in self.cors.get("cors", {}).values() if isinstance(value, list)
        )
        return [self.allowed, self.denied, self.limit_exempt, *cors_lists]

    def routes(self, target: Options, *, needs_login: bool) -> Iterator[Options]:
        """Yield the routes for one path in order, without the options that match the path.

        `target` has the options that say what answers there, usually a pool.
        """
        login = self.login if needs_login else {}
        main_route = {**self.options, **target} if "pool" in target else target

        if login and self.satisfies_any and self.allowed:
            # Allowed clients skip the login; all others fall through to the routes that have it.
            route = {"from": self.allowed, **_without_login_headers(main_route, login)}
            # `from` matches the clients inside its networks, and `not_from` those outside its own.
            if self.limit_exempt and "limit" in route:
                yield {**route, "not_from": Networks((*self.denied, *self.limit_exempt))}
                route = _without_limit(route)
            yield {**route, "not_from": self.denied} if self.denied else route
        elif not (login and self.satisfies_any):
            if self.denied:
                yield {"from": self.denied, "refuse": 403}
            if self.allowed:
                yield {"not_from": self.allowed, "refuse": 403}

        if "pool" in main_route:
            main_route = {**main_route, **login}
        if self.limit_exempt and "limit" in main_route:
            yield {"from": self.limit_exempt, **_without_limit(main_route)}
        yield main_route


def _without_limit(route: Options) -> Options:
    return {option: value for option, value in route.items() if option != "limit"}


def _without_login_headers(route: Options, login: Options) -> Options:
    """Return `route`, made to drop the request headers that only the login service may set."""
    names = login.get("auth", {}).get("fields")
    if not names or "pool" not in route:
        return route
    return {**route, "headers": {**route.get("headers", {}), "remove_request": names}}


def policy_of(annotations: Annotations) -> Policy:
    """Return the policy that the annotations of an Ingress set, except for the login."""
    policy = Policy(
        redirect=_redirect_options(annotations),
        wants_https=annotations.flag("ssl-redirect", default=True),
        forces_https=annotations.flag("force-ssl-redirect"),
        allowed=_networks(annotations, "allowlist-source-range", "whitelist-source-range"),
        denied=_networks(annotations, "denylist-source-range"),
        limit_exempt=_networks(annotations, "limit-allowlist", "limit-whitelist"),
        satisfies_any=annotations.text("satisfy") == "any",
        cors=cors_options(annotations),
        options={
            **_rate_limit(annotations),
            **_max_body(annotations),
            **_buffer_options(annotations),
            **_trace_option(annotations),
        },
    )
    # An allow list with all addresses is needless, except with `satisfy any`, where it waives the
    # login.
    if not policy.satisfies_any and {*policy.allowed} == _ALL_ADDRESSES:
        policy.allowed = _NO_NETWORKS
    if headers := _request_headers(annotations):
        policy.options["headers"] = {"set_request": headers}
    return policy


def blocked_networks(config: ControllerConfig) -> Networks:
    """Return the clients that the ConfigMap refuses at all hosts, or raise `RejectedError`."""
    text = config.values.get("block-cidrs", "")
    return _parse_or_reject("block-cidrs of the ConfigMap", text) if text else _NO_NETWORKS


def _networks(annotations: Annotations, *names: str) -> Networks:
    """Return the networks in the first of the annotations `names` that is set; else none."""
    name = next((candidate for candidate in names if annotations.text(candidate)), "")
    return _parse_or_reject(name, annotations.text(name)) if name else _NO_NETWORKS


def _parse_or_reject(subject: str, text: str) -> Networks:
    """Parse a list of networks; raise `RejectedError` about `subject` if it is invalid."""
    if not (networks := _parse_networks(text)):
        advice = f"expected 1 to {NETWORKS_MAX:,} IP addresses or networks, separated by commas"
        raise RejectedError(subject, advice, text)
    return networks


@functools.lru_cache(maxsize=16)
def _parse_networks(text: str) -> Networks:
    """Parse a comma-separated list of networks; the result is empty if the list is invalid.

    The result is cached, because all hosts of an Ingress have the same list.
    """
    words = [word for item in text.split(",") if (word := item.strip())]
    if len(words) > NETWORKS_MAX:
        return _NO_NETWORKS
    try:
        return Networks([normalise_network(word) for word in words])
    except ValueError:
        return _NO_NETWORKS


def normalise_network(word: str) -> str:
    """Return an address or a network as routes have it, or raise `ValueError`."""
    try:
        return network_text(word)
    except ValueError:  # ingress-nginx drops the bits to the right of the mask.
        return str(ipaddress.ip_network(word, strict=False))


def _redirect_options(annotations: Annotations) -> Options:
    """Return the route options for `temporal-redirect` or `permanent-redirect`; else empty."""
    for name, default_status, highest_status in _REDIRECTS:
        if url := annotations.text(name):
            status = annotations.number(f"{name}-code") or default_status
            if status > highest_status or schema_error(RouteSettings, "redirect_status", status):
                allowed = (
                    "301 to 303, 307 or 308" if highest_status == 308 else "301 to 303, or 307"
                )
                annotations.warn(
                    f"{name}-code", f"expected {allowed}; clients get {default_status}"
                )
                status = default_status
            return {**redirect_to(name, url), "redirect_status": status}
    return {}


def redirect_to(subject: str, url: str, *, has_groups: bool = False) -> Options:
    """Return the route options that redirect to `url`, which may contain nginx variables.

    With `has_groups`, the braces in `url` are those of placeholders such as `{1}`.

    Raises:
        RejectedError: no route can express the redirect; `subject` names the annotation in the
            error. If the redirect were just left out, clients would reach the pods.
    """
    if has_literal_brace(url) and not has_groups:
        raise RejectedError(subject, "expected a URL without braces; write `{` as %7B", url)
    address = _HOST_VARIABLE.sub("{host}", url).replace("$is_args$args", "{query}")
    address, request_uri, after_request_uri = address.partition("$request_uri")
    scheme, _, host_and_path = address.partition("://")

    # meshlb's `redirect` keeps the request's path and query if its address has no path.
    options: Options = {}
    if request_uri and ("/" in host_and_path or address.startswith("/")):
        # The address has a path, so capture the request's path, and append it explicitly.
        address = f"{address.removesuffix('/')}/{{1}}{{query}}"
        options["path_regex"] = "^/(.*)"
    elif not request_uri and host_and_path and "/" not in host_and_path:
        # The request's path must not be kept, so give the address the path `/`.
        with_root_path = re.sub(r"(?=\?|\{query\}|$)", "/", host_and_path, count=1)
        address = f"{scheme}://{with_root_path}"

    if after_request_uri or "$" in address or schema_error(RouteSettings, "redirect", address):
        advice = "expected a URL with no other variables than $host, and $request_uri at its end"
        raise RejectedError(subject, advice, url)
    return {**options, "redirect": address}


def _rate_limit(annotations: Annotations) -> Options:
    """Return the route option for `limit-rps` or `limit-rpm`; empty if neither is set."""
    per_second = annotations.number("limit-rps")
    per_minute = annotations.number("limit-rpm")
    if per_second and per_minute:
        annotations.warn("limit-rps", "a route has one limit, so only `limit-rpm` applies")
    if not (requests := per_minute or per_second):
        return {}
    # nginx's burst counts only the excess requests, whereas meshlb's includes the first one.
    burst = (
        requests * (annotations.number("limit-burst-multiplier") or DEFAULT_BURST_MULTIPLIER) + 1
    )
    limit: Options = {"requests": min(requests, REQUESTS_MAX), "burst": min(burst, REQUESTS_MAX)}
    return {"limit": {**limit, "per": "1m"} if per_minute else limit}


def _buffer_options(annotations: Annotations) -> Options:
    """Return the route options for the buffering annotations; by default, nothing is buffered."""
    options: Options = {}
    for name, option in BUFFER_OPTIONS.items():
        if (text := annotations.text(name).lower()) in ("on", "off"):
            options[option] = text == "on"
        elif text not in ("", "false"):
            annotations.warn(name, "expected on or off; ignored")
    return options


def _trace_option(annotations: Annotations) -> Options:
    name = "enable-opentelemetry"
    return {"trace": annotations.flag(name)} if annotations.text(name) else {}


def _max_body(annotations: Annotations) -> Options:
    """Return the route option for `proxy-body-size`; empty if the size is unlimited."""
    if not (text := annotations.text("proxy-body-size").lower()):
        return {}
    if (match := _SIZE.fullmatch(text)) is None:
        annotations.warn("proxy-body-size", "expected a size such as 8m; any size is accepted")
        return {}
    size_bytes = int(match[1]) * _UNITS[match[2]]
    # 0 means unlimited, and so does a size beyond the largest that the option accepts.
    is_limit = 0 < size_bytes <= option_kind(RouteSettings, "max_body").value_range[1]
    return {"max_body": show_size(size_bytes)} if is_limit else {}


def _request_headers(annotations: Annotations) -> dict[str, str]:
    """Return the request headers that `upstream-vhost` and `x-forwarded-prefix` set."""
    headers = {}
    for name, header in (("upstream-vhost", "Host"), ("x-forwarded-prefix", "X-Forwarded-Prefix")):
        value = annotations.text(name)
        # Pods get the client's `Host` anyway, and ingress-nginx sends the prefix only if it
        # rewrites paths.
        has_no_effect = (
            _HOST_VARIABLE.fullmatch(value)
            if header == "Host"
            else not annotations.has("rewrite-target")
        )
        if not value or has_no_effect:
            continue

        has_variable = {*"${"} & {*value}  # `$` as in nginx, or `{` as in meshlb's placeholders.
        if has_variable or schema_error(RouteSettings, "headers.set_request", {header: value}):
            # Without the intended `Host`, clients may reach another site of the pods, so it counts
            # as an access rule.
            annotations.warn(
                name, "expected printable text without variables", is_access_rule=header == "Host"
            )
        else:
            headers[header] = value
    return headers
