"""What the translation reads and finds: the objects of one host, and the findings about them."""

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
"""The options of a route or a pool, as the configuration file has them."""

OTHER_TLS: Final = "otherTls"
"""The key in the `spec` of a `HostIngress` that is true if its `tls` is only for other hosts."""

SERVICE_UPSTREAM: Final = "service_upstream"
"""The key among the options of a pool that asks for the Service's address in place of its pods."""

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
        annotations: those of ingress-nginx, and of other controllers if it is for one of these.
        spec: its `spec`, with only the rules and the `tls` that can matter for this host.
        services: the Services that it names, by their names, as far as they exist.
        secrets: the Secrets that it names, by their names; None for those that do not exist.
        fault: why the object is rejected as a whole; empty if it is not.
        affinity: the options for pools that objects of other hosts ask for, by Service and port.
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
        is_guard: ingress-nginx refused clients by it, so ignoring it would let them in.
        line: the line within a snippet; 0 for anything else.
    """

    subject: str
    advice: str
    value: str = ""
    is_guard: bool = False
    line: int = 0

    @property
    def quoted(self) -> str:
        """The subject with its value, shortened."""
        text = f"{self.subject}: {self.value}" if self.value else self.subject
        return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"

    def __str__(self) -> str:
        return f"{self.quoted}: {self.advice}"


class RejectedError(Exception):
    """An Ingress cannot be served at all, so its paths are closed."""

    def __init__(self, subject: str, advice: str, value: str = "") -> None:
        """Take the parts of a `Finding`."""
        self.finding = Finding(subject, advice, value)
        super().__init__(str(self.finding))


class Surroundings(Protocol):
    """What differs between a node that watches Kubernetes, and `meshlb import`."""

    @property
    def is_reviewed(self) -> bool:
        """Whether an operator reads the findings before the routes are used.

        Otherwise an object is rejected if one of its guards cannot be enforced.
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
