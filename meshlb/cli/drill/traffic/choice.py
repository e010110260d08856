"""Chooses the code that sends a drill's traffic, by its options."""

import ssl
from functools import partial

from cryptography.hazmat.primitives.hashes import SHA256

from meshlb.cli.client import client_context
from meshlb.cli.drill.options import DrillOptions, TrafficKind
from meshlb.cli.drill.traffic.attempt import AttemptFunction
from meshlb.cli.drill.traffic.probe import attempt_probe
from meshlb.cli.drill.traffic.raw import attempt_datagram, attempt_stream
from meshlb.cli.drill.traffic.socket_io import SocketIoTraffic
from meshlb.cli.drill.traffic.values import RedisTraffic
from meshlb.cli.drill.traffic.web import attempt_http, attempt_websocket
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.config.certificates.loading import load_certificate


def tls_for(options: DrillOptions) -> tuple[ssl.SSLContext, str]:
    """Return the sessions' TLS context, and the fingerprint of their client certificate.

    The fingerprint is empty without `--client-cert`.

    Raises:
        CommandUsageError: the certificate or its key cannot be used.
    """
    context = client_context(trusts_system=True)
    if options.client_cert is None:
        return context, ""
    try:
        chain = load_certificate(context, options.client_cert, options.client_key)
    except ValueError as error:
        raise CommandUsageError(f"--client-cert: {error}") from None
    return context, chain[0].fingerprint(SHA256()).hex()


def attempt_function_for(options: DrillOptions) -> AttemptFunction:
    """Return the function that makes one attempt of a session, for this kind of traffic."""
    tls_context, _ = tls_for(options)
    match options.kind:
        case TrafficKind.HTTP:
            return partial(attempt_http, options, tls_context)
        case TrafficKind.WEBSOCKET:
            return partial(attempt_websocket, options, tls_context)
        case TrafficKind.SOCKET_IO:
            return SocketIoTraffic(options, tls_context).attempt
        case TrafficKind.TCP | TrafficKind.TUNNEL:
            return partial(attempt_stream, options, tls_context)
        case TrafficKind.UDP:
            return partial(attempt_datagram, options)
        case TrafficKind.VALUES:
            return RedisTraffic(options, tls_context).attempt
        case TrafficKind.PROBE:
            return partial(attempt_probe, options)
