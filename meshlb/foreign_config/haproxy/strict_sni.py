"""Finds the hosts that `strict-sni` of a `bind` has refused: those without a certificate.

HAProxy tests the server name in the handshake. A listener cannot, so a route tests the host.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshlb.config.certificates.loading import common_names, read_certificates, server_names
from meshlb.foreign_config.draft import Options, fits

_is_server_name = re.compile(r"(?![\d.]+\Z)(?:\*\.)?[\w.-]+", re.ASCII).fullmatch
"""Clients send no IP address as a server name, and a star only stands for the first label."""


class BindCertificate(NamedTuple):
    """A certificate's file, with its `filters` in a `crt-list`, such as `*.a.test !b.a.test`."""

    path: str
    filters: Sequence[str] = ()


def hosts_without_certificate(certificates: Sequence[BindCertificate]) -> Iterator[Options]:
    """Yield the conditions of routes that together match all hosts without a certificate."""
    served = [(_names_of(each), _exceptions_of(each)) for each in certificates]
    hosts = dict.fromkeys(name for names, _ in served for name in names)
    yield {"unless": [{"host": host} for host in hosts]} if hosts else {}
    for host in dict.fromkeys(name for _, exceptions in served for name in exceptions):
        wildcard = "*." + host.partition(".")[2]
        has_other = any(wildcard in names and host not in but for names, but in served)
        if host not in hosts and wildcard in hosts and not has_other:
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


def _exceptions_of(certificate: BindCertificate) -> list[str]:
    return _valid_hosts(each[1:] for each in certificate.filters if each.startswith("!"))


def _valid_hosts(names: Iterable[str]) -> list[str]:
    hosts = (name.lower() for name in names if _is_server_name(name))
    return [host for host in hosts if fits("listener.*.routes.*.host", host)]
