"""Translates the annotations for each path of an Ingress: access rules, limits and headers.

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
from meshlb.core.access.networks import Networks, network_text
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.cors import cors_of
from meshlb.kubernetes.translation.objects import Options, RejectedError, fault_of, kind_of
from meshlb.records import dataclass

NETWORKS_MAX: Final = 20_000
"""The most networks in one list; the API server has room for about as many. More are rejected."""

BURST_MULTIPLIER: Final = 5
"""The default of ingress-nginx."""

BUFFERS: Final = {
    "proxy-request-buffering": "buffer_requests",
    "proxy-buffering": "buffer_responses",
}
"""The option of a route for each annotation about buffers."""

_EVERYBODY: Final = {"0.0.0.0/0", "::/0"}
_NOBODY: Final = Networks(())
_SIZE: Final = re.compile(r"(\d{1,12})([kmg]?)", re.ASCII)
_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_ASKED_HOST: Final = re.compile(r"\$(?:best_http_|http_)?host\b")
_REDIRECTS: Final = (("temporal-redirect", 302, 307), ("permanent-redirect", 301, 308))
"""The annotations, each with its default status and its highest one."""


@dataclass(slots=True)
class Policy:
    """What the annotations of one object ask for at each of its paths.

    Attributes:
        redirect: the options of a route that redirects all requests; empty if there is none.
        wants_https: clients are redirected to HTTPS if the host has TLS.
        forces_https: they are redirected even if it has none.
        allowed: the only clients that get in; empty: all do.
        unlimited: the clients to which the rate limit does not apply.
        satisfies_any: `allowed` clients need no login, and others get in with one.
        cors: the options of all its routes, including those that refuse clients.
        options: the options of each route that leads to a pool, without the login.
        login: the options for the login.
    """

    redirect: Options = field(default_factory=dict)
    wants_https: bool = True
    forces_https: bool = False
    allowed: Networks = _NOBODY
    denied: Networks = _NOBODY
    unlimited: Networks = _NOBODY
    satisfies_any: bool = False
    cors: Options = field(default_factory=dict)
    options: Options = field(default_factory=dict)
    login: Options = field(default_factory=dict)

    @property
    def lists(self) -> list[Sized]:
        """The options that may be long, and that each path repeats."""
        cors = (each for each in self.cors.get("cors", {}).values() if isinstance(each, list))
        return [self.allowed, self.denied, self.unlimited, *cors]

    def routes(self, target: Options, *, needs_login: bool) -> Iterator[Options]:
        """Yield the routes for one path in order, without the options that match the path."""
        login = self.login if needs_login else {}
        served = {**self.options, **target} if "pool" in target else target
        if login and self.satisfies_any and self.allowed:
            unless_denied = {"not_from": self.denied} if self.denied else {}
            yield {"from": self.allowed, **unless_denied, **served}
        elif not (login and self.satisfies_any):
            if self.denied:
                yield {"from": self.denied, "refuse": 403}
            if self.allowed:
                yield {"not_from": self.allowed, "refuse": 403}
        if "pool" in served:
            served = {**served, **login}
        if self.unlimited and "limit" in served:
            unlimited = {option: value for option, value in served.items() if option != "limit"}
            yield {"from": self.unlimited, **unlimited}
        yield served


def policy_of(asked: Annotations) -> Policy:
    """Return what an object's annotations ask for, apart from the login."""
    policy = Policy(
        redirect=_redirect(asked),
        wants_https=asked.flag("ssl-redirect", default=True),
        forces_https=asked.flag("force-ssl-redirect"),
        allowed=_networks(asked, "allowlist-source-range", "whitelist-source-range"),
        denied=_networks(asked, "denylist-source-range"),
        unlimited=_networks(asked, "limit-allowlist", "limit-whitelist"),
        satisfies_any=asked.text("satisfy") == "any",
        cors=cors_of(asked),
        options={**_limit(asked), **_max_body(asked), **_buffers(asked), **_trace(asked)},
    )
    if not policy.satisfies_any and {*policy.allowed} == _EVERYBODY:
        policy.allowed = _NOBODY
    if fields := _request_fields(asked):
        policy.options["headers"] = {"set_request": fields}
    return policy


def blocked_networks(config: ControllerConfig) -> Networks:
    """Return the clients that the ConfigMap refuses at all hosts, or raise `RejectedError`."""
    text = config.values.get("block-cidrs", "")
    return _checked("block-cidrs of the ConfigMap", text) if text else _NOBODY


def _networks(asked: Annotations, *names: str) -> Networks:
    name = next((each for each in names if asked.text(each)), "")
    return _checked(name, asked.text(name)) if name else _NOBODY


def _checked(subject: str, text: str) -> Networks:
    if not (networks := _parsed(text)):
        advice = f"expected 1 to {NETWORKS_MAX:,} IP addresses or networks, separated by commas"
        raise RejectedError(subject, advice, text)
    return networks


@functools.lru_cache(maxsize=16)
def _parsed(text: str) -> Networks:
    """Return the networks in a list, which all hosts of an object share; none if it is invalid."""
    words = [word for each in text.split(",") if (word := each.strip())]
    if len(words) > NETWORKS_MAX:
        return _NOBODY
    try:
        return Networks([_network(word) for word in words])
    except ValueError:
        return _NOBODY


def _network(word: str) -> str:
    try:
        return network_text(word)
    except ValueError:  # ingress-nginx drops the bits to the right of the mask.
        return str(ipaddress.ip_network(word, strict=False))


def _redirect(asked: Annotations) -> Options:
    for name, default, highest in _REDIRECTS:
        if url := asked.text(name):
            status = asked.number(f"{name}-code") or default
            if status > highest or fault_of(RouteSettings, "redirect_status", status):
                allowed = "301 to 303, 307 or 308" if highest == 308 else "301 to 303, or 307"
                asked.note(f"{name}-code", f"expected {allowed}; clients get {default}")
                status = default
            return {**redirect_to(name, url), "redirect_status": status}
    return {}


def redirect_to(subject: str, url: str) -> Options:
    """Return the options that redirect to a URL with variables of nginx.

    Raises:
        RejectedError: no route can. If the redirect were left out, clients would reach the pods.
    """
    address = _ASKED_HOST.sub("{host}", url).replace("$is_args$args", "{query}")
    address, keeps_target, rest = address.partition("$request_uri")
    scheme, _, place = address.partition("://")
    options: Options = {}
    if keeps_target and "/" in place:
        address = f"{address.removesuffix('/')}/{{1}}{{query}}"
        options["path_regex"] = "^/(.*)"
    elif not keeps_target and place and "/" not in place:
        address = f"{scheme}://{place.replace('?', '/?', 1) if '?' in place else f'{place}/'}"
    if rest or "$" in address or fault_of(RouteSettings, "redirect", address):
        advice = "expected a URL with no other variables than $host, and $request_uri at its end"
        raise RejectedError(subject, advice, url)
    return {**options, "redirect": address}


def _limit(asked: Annotations) -> Options:
    per_second = asked.number("limit-rps")
    per_minute = asked.number("limit-rpm")
    if per_second and per_minute:
        asked.note("limit-rps", "a route has one limit, so only `limit-rpm` applies")
    if not (requests := per_minute or per_second):
        return {}
    burst = requests * (asked.number("limit-burst-multiplier") or BURST_MULTIPLIER) + 1
    limit: Options = {"requests": min(requests, REQUESTS_MAX), "burst": min(burst, REQUESTS_MAX)}
    return {"limit": {**limit, "per": "1m"} if per_minute else limit}


def _buffers(asked: Annotations) -> Options:
    """Return the options for the annotations that are set; without them, nothing is buffered."""
    options: Options = {}
    for name, option in BUFFERS.items():
        if (text := asked.text(name).lower()) in ("on", "off"):
            options[option] = text == "on"
        elif text not in ("", "false"):
            asked.note(name, "expected on or off; ignored")
    return options


def _trace(asked: Annotations) -> Options:
    name = "enable-opentelemetry"
    return {"trace": asked.flag(name)} if asked.text(name) else {}


def _max_body(asked: Annotations) -> Options:
    if not (text := asked.text("proxy-body-size").lower()):
        return {}
    if (match := _SIZE.fullmatch(text)) is None:
        asked.note("proxy-body-size", "expected a size such as 8m; any size is accepted")
        return {}
    size_bytes = int(match[1]) * _UNITS[match[2]]
    is_limit = 0 < size_bytes <= kind_of(RouteSettings, "max_body").between[1]
    return {"max_body": show_size(size_bytes)} if is_limit else {}


def _request_fields(asked: Annotations) -> dict[str, str]:
    fields = {}
    for name, header in (("upstream-vhost", "Host"), ("x-forwarded-prefix", "X-Forwarded-Prefix")):
        value = asked.text(name)
        # ingress-nginx sends the prefix only if it rewrites paths.
        is_moot = (
            _ASKED_HOST.fullmatch(value) if header == "Host" else not asked.has("rewrite-target")
        )
        if not value or is_moot:
            continue
        if {*"${"} & {*value} or fault_of(RouteSettings, "headers.set_request", {header: value}):
            # Another `Host` may select another site of the pods.
            asked.note(
                name, "expected printable text without variables", is_access_rule=header == "Host"
            )
        else:
            fields[header] = value
    return fields
