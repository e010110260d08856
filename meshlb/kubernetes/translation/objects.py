"""The input and result types for translating Ingress objects.

Each host is translated separately, so an Ingress with two hosts becomes two `HostIngress` values.
Anything that meshlb cannot reproduce, such as `limit-rate`, becomes a `Finding` for the user.
`Surroundings` creates pools and files, which a running node and `meshlb import` do differently.
"""

import functools
import re
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from meshlb.config import paths
from meshlb.config.schema import Table
from meshlb.kubernetes.kinds import Name
from meshlb.records import dataclass

Options = dict[str, Any]
"""A route or a pool in the file's notation, such as `{"path": "/api", "pool": "shop"}`."""

OTHER_TLS: Final = "otherTls"
"""An extra key in `HostIngress.spec`: true if the Ingress has `tls`, but not for this host."""

SERVICE_UPSTREAM: Final = "service_upstream"
"""An extra pool option: connect to the Service's cluster IP and not to its pods."""

SHOWN_CHARACTERS_MAX: Final = 120
"""The most characters of an object's text that a finding quotes."""

may_refuse: Final = re.compile(
    r"\b(?:deny|auth_\w+|ssl_verify_client|return\s+[45]\d\d|internal|include|modsecurity|"
    r"(?:access|rewrite)_by_lua\w*)\b"
).search
"""Finds a directive of nginx that may refuse clients."""


@dataclass(frozen=True, slots=True)
class HostIngress:
    """The part of an Ingress that is about one host, with all that its translation depends on.

    Attributes:
        annotations: with their prefixes; a node drops other controllers' if the class is nginx.
        spec: its `spec`, with only the rules and the `tls` that can matter for this host.
        services: the Services that it names, by their names, as far as they exist.
        secrets: the Secrets that it names, by their names; None for those that do not exist.
        fault: why the object is rejected as a whole; empty if it is not.
        affinity: sticky options inherited from other hosts, by keys such as ("shop", "80").
    """

    name: Name
    annotations: Mapping[str, str]
    spec: Mapping[str, Any]
    services: Mapping[str, Mapping[str, Any]]
    secrets: Mapping[str, Mapping[str, Any] | None]
    fault: str = ""
    affinity: Mapping[tuple[str, str], Options] | None = None


class Finding(NamedTuple):
    """Something in an object that meshlb does not do as ingress-nginx does.

    Attributes:
        subject: the name of an annotation, `path /a`, or `service app`.
        value: the value of the annotation, if it matters.
        is_access_rule: it is an access rule, so ignoring it would let in clients that nginx
            refused.
        line: the line within a snippet; 0 for anything else.
        where: a guard concerns only requests that meet one of these tables of `also`, in JSON.
    """

    subject: str
    advice: str
    value: str = ""
    is_access_rule: bool = False
    line: int = 0
    where: str = "[{}]"

    @property
    def quoted(self) -> str:
        """The subject with its value, shortened."""
        text = f"{self.subject}: {self.value}" if self.value else self.subject
        return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"

    def __str__(self) -> str:
        return f"{self.quoted}: {self.advice}"


class RejectedError(Exception):
    """An Ingress cannot be served at all, so its paths answer 503."""

    def __init__(self, subject: str, advice: str, value: str = "") -> None:
        """Take the parts of a `Finding`."""
        self.finding = Finding(subject, advice, value)
        super().__init__(str(self.finding))


class Surroundings(Protocol):
    """The caller of the translation: a node that watches Kubernetes, or `meshlb import`."""

    @property
    def is_reviewed(self) -> bool:
        """Whether an operator reads the findings before the routes are used.

        Otherwise an Ingress is rejected if one of its access rules cannot be enforced.
        """

    @property
    def allows_snippets(self) -> bool:
        """Whether objects may have directives of nginx."""

    @property
    def is_in_cluster(self) -> bool:
        """Whether the nodes can reach the addresses of Services."""

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        """Return the file with the users in a Secret, or raise `ValueError` with the reason.

        Args:
            is_map: each key of the Secret is a user; otherwise all users are in the key `auth`.
        """

    def authority_files(self, ingress: HostIngress, secret: str) -> Options:
        """Return `client_ca` of a Secret, and its `client_crl` if any; raise as `users_file`."""

    def service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        """Add a pool for a port of a Service, and return its name; may raise `RejectedError`."""

    def is_replaced(self, ingress: HostIngress, service: str, port: str, pool: Options) -> bool:
        """Return whether a pool in the node's file takes the place of this `service_pool`."""

    def listed_pool(self, ingress: HostIngress, pool: Options) -> str:
        """Add a pool that lists its backends, and return its name; may raise `RejectedError`."""


def external_backends(external_name: str, port: object) -> list[Options]:
    """Return the backend for an `externalName` that is an IP address; none for a name."""
    try:
        ip = ip_address(external_name.rstrip("."))
    except ValueError:
        return []
    return [
        {"name": "external", "address": f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"}
    ]


@functools.cache
def kind_of(table: type[Table], option: str) -> Any:
    """Return the `ValueKind` of an option, such as `auth.path`."""
    return paths.at(table, tuple(option.split(".")))


def fault_of(table: type[Table], option: str, value: object) -> str:
    """Return what the schema expects in place of `value`; empty if it accepts it."""
    kind = kind_of(table, option)
    try:
        kind.read(value, Path())
    except ValueError:
        return f"expected {kind.allowed}"
    return ""
