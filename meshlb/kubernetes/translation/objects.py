"""The input and result types for translating Ingress objects.

Each host is translated separately, so an Ingress with two hosts becomes two `HostIngress` values.
Anything that meshlb cannot reproduce, such as `limit-rate`, becomes a `Finding` for the user. The
translation leaves it to its caller, through `TranslationContext`, to create pools and files,
because a running node and `meshlb import` do that differently.
"""

import functools
import re
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from meshlb.config import paths
from meshlb.config.schema import Table
from meshlb.kubernetes.kinds import Name
from meshlb.records import dataclass

Options = dict[str, Any]
"""Options of a route or pool as in the configuration file: `{"path": "/api", "pool": "shop"}`."""

HAS_OTHER_TLS: Final = "otherTls"
"""An extra key in `HostIngress.spec`: true if the Ingress has `tls`, but not for this host."""

SERVICE_UPSTREAM: Final = "service_upstream"
"""An extra pool option: connect to the Service's cluster IP and not to its pods."""

SHOWN_CHARACTERS_MAX: Final = 120
"""The most characters of an annotation's name and value that a finding quotes."""

may_refuse_clients: Final = re.compile(
    r"(?:^|[\n;{}])[^\S\n]*(?:[\"']|http-re\w+\s+)?"
    r"(?:deny|auth_\w+|ssl_verify_client|return\s+[\"']?[45]\d\d|internal|include|modsecurity|"
    r"(?:access|rewrite)_by_lua\w*)\b"
).search
"""Searches nginx configuration text for a directive that may refuse clients.

An argument, as in `X-Frame-Options deny`, does not count. HAProxy's `http-request deny` does,
because an import may read the ConfigMap of its controller.
"""


@dataclass(frozen=True, slots=True)
class HostIngress:
    """The part of an Ingress that is about one host, with all that its translation depends on.

    Attributes:
        annotations: its annotations, with their prefixes. If the Ingress class is nginx, a node
            drops those for other controllers.
        spec: its `spec`, with only the rules and the `tls` that can matter for this host.
        services: those of the Services that it refers to which exist, by name.
        secrets: the Secrets that it refers to, by name; None for those that do not exist.
        fault: why the Ingress is rejected as a whole; empty if it is not.
        affinity: the options for sticky sessions that it inherits from Ingresses of other hosts,
            by Service and port, such as ("shop", "80").
    """

    name: Name
    annotations: Mapping[str, str]
    spec: Mapping[str, Any]
    services: Mapping[str, Mapping[str, Any]]
    secrets: Mapping[str, Mapping[str, Any] | None]
    fault: str = ""
    affinity: Mapping[tuple[str, str], Options] | None = None


class Finding(NamedTuple):
    """A warning about a part of an Ingress that meshlb does not handle as ingress-nginx does.

    Attributes:
        subject: what it is about: the name of an annotation, `path /a`, or `service app`.
        advice: what is wrong, and what happens instead or what the user can do.
        value: the value of the annotation, if it matters.
        is_access_rule: whether the part is an access rule, so that ignoring it would let in
            clients that nginx refused.
        line: the line number within a snippet; 0 for anything else.
    """

    subject: str
    advice: str
    value: str = ""
    is_access_rule: bool = False
    line: int = 0

    @property
    def quoted(self) -> str:
        """The subject with its value, shortened."""
        text = f"{self.subject}: {self.value}" if self.value else self.subject
        return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"

    def __str__(self) -> str:
        return f"{self.quoted}: {self.advice}"


class RejectedError(Exception):
    """An Ingress cannot be served at all, so its paths answer 503."""

    def __init__(self, subject: str, advice: str, value: str = "", *, line: int = 0) -> None:
        """Store the reason as `finding`; the arguments are the fields of a `Finding`."""
        self.finding = Finding(subject, advice, value, line=line)
        super().__init__(str(self.finding))


class HashKey(NamedTuple):
    """The options of a pool for `upstream-hash-by`, with a warning if they differ from nginx."""

    options: Options
    warning: str = ""


HashKeyReader = Callable[[str], HashKey | None]
"""Converts the value of `upstream-hash-by`; it returns None if no pool can hash that key."""


class TranslationContext(Protocol):
    """The interface to the translation's caller: a node that watches Kubernetes, or an import."""

    @property
    def is_import(self) -> bool:
        """Whether this is `meshlb import`, where an operator reads the findings before use.

        A node uses the routes without review, so it rejects an Ingress if one of its access rules
        cannot be enforced.
        """

    @property
    def allows_snippets(self) -> bool:
        """Whether Ingresses may contain raw nginx directives, in the snippet annotations."""

    @property
    def is_in_cluster(self) -> bool:
        """Whether the nodes run inside Kubernetes, and so can reach the cluster IPs of Services."""

    def read_hash_key(self, text: str) -> HashKey | None:
        """Convert the value of `upstream-hash-by`; return None if no pool can hash that key."""

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        """Return the file with the users in a Secret, or raise `ValueError` with the reason.

        Args:
            is_map: each key of the Secret is a user; otherwise all users are in the key `auth`.
        """

    def client_ca_options(self, ingress: HostIngress, secret: str) -> Options:
        """Return the option `client_ca` for a Secret, and `client_crl` if the Secret has a CRL.

        Raises:
            ValueError: the Secret is unusable; the message says why.
        """

    def add_service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        """Add a pool for a port of a Service, and return its name; may raise `RejectedError`."""

    def is_pool_overridden(
        self, ingress: HostIngress, service: str, port: str, pool: Options
    ) -> bool:
        """Return whether the configuration file overrides the pool for this port of a Service."""

    def add_static_pool(self, ingress: HostIngress, pool: Options) -> str:
        """Add a pool with a fixed list of backends; return its name, or raise `RejectedError`."""


def with_condition(route: Options, condition: Options) -> Options:
    """Return `route` for only those requests that also meet `condition`, an entry of `also`."""
    return {**route, "also": [*route.get("also", ()), condition]}


def external_backends(external_name: str, port: object) -> list[Options]:
    """Return the backend for a Service's `externalName` if it is an IP address; else no backend."""
    try:
        ip = ip_address(external_name.rstrip("."))
    except ValueError:
        return []
    return [
        {"name": "external", "address": f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"}
    ]


@functools.cache
def option_kind(table: type[Table], option: str) -> Any:
    """Return the schema's `ValueKind` (parser and limits) for an option such as `auth.path`.

    For a numeric option, its `value_range` is the pair (minimum, maximum).
    """
    return paths.at(table, tuple(option.split(".")))


def schema_error(table: type[Table], option: str, value: object) -> str:
    """Validate `value` for an option of the schema; return an error message, or "" if valid."""
    kind = option_kind(table, option)
    try:
        kind.read(value, Path())
    except ValueError:
        return f"expected {kind.allowed}"
    return ""
