"""Chooses the code that sends a drill's traffic, by its options."""

import ssl
from functools import partial

from cryptography.hazmat.primitives.hashes import SHA256

from meshlb.cli.client import under_policy
from meshlb.cli.drill.options import DrillOptions, TrafficKind
from meshlb.cli.drill.traffic.probe import visit_by_command
from meshlb.cli.drill.traffic.raw import visit_datagram, visit_stream
from meshlb.cli.drill.traffic.socket_io import SocketIoVisits
from meshlb.cli.drill.traffic.values import ValueVisits
from meshlb.cli.drill.traffic.visit import Visit
from meshlb.cli.drill.traffic.web import visit_page, visit_websocket
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.config.certificates.loading import load_certificate


def tls_for(options: DrillOptions) -> tuple[ssl.SSLContext, str]:
    """Return the sessions' TLS context, and the fingerprint of their client certificate.

    The fingerprint is empty without `--client-cert`.

    Raises:
        CommandUsageError: the certificate or its key cannot be used.
    """
    context = under_policy(ssl.create_default_context())  # Applies this machine's TLS policy.
    if options.client_cert is None:
        return context, ""
    try:
        chain = load_certificate(context, options.client_cert, options.client_key)
    except ValueError as error:
        raise CommandUsageError(f"--client-cert: {error}") from None
    return context, chain[0].fingerprint(SHA256()).hex()


def visit_for(options: DrillOptions) -> Visit:
    """Return the function that makes one attempt of a session, for this kind of traffic."""
    tls_context, _ = tls_for(options)
    match options.kind:
        case TrafficKind.HTTP:
            return partial(visit_page, options, tls_context)
        case TrafficKind.WEBSOCKET:
            return partial(visit_websocket, options, tls_context)
        case TrafficKind.SOCKET_IO:
            return SocketIoVisits(options, tls_context).visit
        case TrafficKind.TCP | TrafficKind.TUNNEL:
            return partial(visit_stream, options, tls_context)
        case TrafficKind.UDP:
            return partial(visit_datagram, options)
        case TrafficKind.VALUES:
            return ValueVisits(options, tls_context).visit
        case TrafficKind.PROBE:
            return partial(visit_by_command, options)
