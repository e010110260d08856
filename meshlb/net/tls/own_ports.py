"""Sets up TLS for the admin API and the Redis port, with the same `ServerTls` as listeners.

With `issuer_file`, which holds a CA's certificate and key, the node issues itself a certificate for
its own names and addresses.
"""

import re
import socket
import time
from contextlib import ExitStack

from meshlb.config import Settings, UnixPath
from meshlb.config.certificates.issuer import Issuer
from meshlb.config.schema.tls import PortTlsSettings, TlsSettings
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME
from meshlb.errors import ConfigError
from meshlb.model import Address
from meshlb.net.tls.made_certificates import alternative_names, as_file
from meshlb.net.tls.to_clients import ServerTls


def port_tls(
    settings: Settings, port_settings: PortTlsSettings, *, name: str, bind: Address | UnixPath
) -> ServerTls:
    """Load the TLS settings of the admin API or the Redis port.

    Args:
        settings: the node's whole configuration.
        port_settings: the port's `tls` table in it.
        name: the port's section in the configuration, such as `admin`.
        bind: the address that the port listens on.

    Raises:
        ValueError: one of the files cannot be used.
    """
    # Translate the port's settings into a listener's, which has the same names for them.
    options = {
        key: value for key, value in vars(port_settings).items() if key in TlsSettings.model_fields
    }
    try:
        with ExitStack() as files:
            if port_settings.issuer_file is not None:
                names = dict.fromkeys([*port_settings.names, *_own_names(settings, bind)])
                certificate_and_key = Issuer(port_settings.issuer_file).issue(
                    alternative_names(names)
                )
                options["cert"] = options["key"] = files.enter_context(as_file(certificate_and_key))
            listener_settings = TlsSettings.model_construct(**options, resumption=False)
            return ServerTls(
                listener_settings, listener=name, protocols=(), secrets=(), now=time.time
            )
    except (ConfigError, OSError) as error:
        raise ValueError(f"{name}.tls: {error.__cause__ or error}") from error


def _own_names(settings: Settings, bind: Address | UnixPath) -> list[str]:
    """Return the names and addresses of this node, as far as its configuration has them."""
    hosts = [settings.node.name, socket.gethostname(), "localhost", "127.0.0.1", "::1"]
    # These are the addresses that the built-in name server gives out for this node.
    hosts += settings.dns_answer_addresses
    if isinstance(bind, Address):
        hosts.append(bind.host)
    if (cluster := settings.cluster) is not None:
        hosts += [cluster.bind.host, (cluster.advertise or cluster.bind).host]
        hosts += [str(floating_address.ip) for floating_address in cluster.addresses]
    return [host.lower() for host in hosts if _fits_certificate(host)]


def _fits_certificate(host: str) -> bool:
    """Return whether a certificate can name `host`: a DNS name, or a specific IP address."""
    if (ip := as_ip(host)) is not None:
        return not ip.is_unspecified
    return host.isascii() and re.fullmatch(DNS_NAME, host) is not None
