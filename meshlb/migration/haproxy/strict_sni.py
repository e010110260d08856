"""Finds the hosts that a `bind` with `strict-sni` refuses: those without a certificate.

HAProxy tests the server name in the TLS handshake. A listener of meshlb cannot, so the import adds
routes that refuse these hosts.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshlb.config.certificates.loading import common_names, read_certificates, server_names
from meshlb.migration.draft import Options, is_valid_option

_is_server_name = re.compile(r"(?![\d.]+\Z)(?:\*\.)?[\w.-]+", re.ASCII).fullmatch
"""Matches the names that can match an SNI name. Clients send no IP address there, and a `*` can
only stand for the first label.
"""


class BindCertificate(NamedTuple):
    """A certificate's file, with its `filters` in a `crt-list`, such as `*.a.test !b.a.test`."""

    path: str
    filters: Sequence[str] = ()


def hosts_without_certificate(certificates: Sequence[BindCertificate]) -> Iterator[Options]:
    """Yield the conditions of routes that together match all hosts without a certificate.

    The first matches all hosts that no certificate names; it is empty, and so matches everything,
    if there are no names. The others match the hosts that a `!` filter excludes from a wildcard.
    """
    names_and_exclusions = [(_names_of(cert), _excluded_names_of(cert)) for cert in certificates]
    hosts = dict.fromkeys(name for names, _ in names_and_exclusions for name in names)
    yield {"unless": [{"host": host} for host in hosts]} if hosts else {}

    for host in dict.fromkeys(name for _, excluded in names_and_exclusions for name in excluded):
        wildcard = "*." + host.partition(".")[2]
        has_other_cert = any(
            wildcard in names and host not in excluded for names, excluded in names_and_exclusions
        )
        if host not in hosts and wildcard in hosts and not has_other_cert:
            yield {"host": host}


def _names_of(certificate: BindCertificate) -> list[str]:
    """Return the names for which HAProxy used a certificate; filters replace its own names."""
    if certificate.filters:
        return _valid_hosts(certificate.filters)
    try:
        leaf = read_certificates(Path(certificate.path))[0]
    except ValueError:  # `Draft.finish` adds a note on this file.
        return []
    return _valid_hosts([*server_names(leaf), *common_names(leaf)])


def _excluded_names_of(certificate: BindCertificate) -> list[str]:
    return _valid_hosts(name[1:] for name in certificate.filters if name.startswith("!"))


def _valid_hosts(names: Iterable[str]) -> list[str]:
    hosts = (name.lower() for name in names if _is_server_name(name))
    return [host for host in hosts if is_valid_option("listener.*.routes.*.host", host)]
