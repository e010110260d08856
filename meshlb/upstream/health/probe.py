"""Runs one health check of one backend; `prober` decides when, and counts the results.

A probe connects as requests do and reads the response with the same parser, so it finds what a new
client would find. A plain TCP probe, which sends and reads nothing, stays hidden from the server:
see `connect_unseen`. If that fails, it takes care of MySQL like any probe that is accepted.

A time-out does not count the time in which this process was stalled: see `net.own_time`.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from meshlb.config.schema import HealthSettings
from meshlb.core.protocols import mysql
from meshlb.core.protocols.proxy_protocol import AddressPair, ProxyVersion, write_own_header
from meshlb.errors import UpstreamError
from meshlb.model import Address, UnixAddress
from meshlb.net import own_time
from meshlb.net.sockets.connecting import (
    connect_failure,
    connect_unseen,
    lacks_source_address,
    status_of,
)
from meshlb.net.sockets.tcp import describe
from meshlb.net.sockets.udp import connect_udp
from meshlb.net.tls.to_backends import UpstreamTls, connect
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.conversation import Conversation
from meshlb.upstream.health.http1_probe import probe_page
from meshlb.upstream.health.http2_probe import check_grpc_health, probe_page_by_http2
from meshlb.upstream.health.silent_probe import SilentProbe
from meshlb.upstream.health.stalls import ProbeProgress
from meshlb.upstream.health.udp_port import UdpPort
from meshlb.upstream.pool import Pool

PROBE_START_S_MAX: Final = 0.1
"""The longest that a probe counts as starting; after that, the next queued probe may start."""


async def probe_backend(
    backend: Backend,
    pool: Pool,
    health: HealthSettings,
    detector: mysql.Detector | None,
    udp_probe: SilentProbe | None,
    progress: ProbeProgress | None,
    on_waiting: Callable[[], None] | None,
) -> str | None:
    """Call `probe` with the address and the protocol settings of `backend` and its pool."""
    # A reload probes a new backend before that has got the pool's version of the PROXY header.
    clients_version = backend.configured_backend.proxy_protocol or pool.settings.proxy_protocol
    # A separate health-check port gets no PROXY header, unless the check asks for one.
    inherited_version = clients_version if health.port is None else None
    return await probe(
        backend.address if health.port is None else _at_port(health.port, backend.address),
        health,
        proxy_protocol=health.proxy_protocol or inherited_version,
        tls=pool.probe_tls(health.scheme),
        speaks_http2=pool.settings.protocol == "h2" and health.scheme is None,
        detector=detector,
        silent=udp_probe,
        progress=progress,
        on_waiting=on_waiting,
    )


def _at_port(port: int, address: Address) -> Address:
    """Return another port of the same machine."""
    if isinstance(address, UnixAddress):
        return Address(address.host, port)
    return replace(address, port=port)  # This keeps the IP address, if the name has several.


async def probe(
    address: Address,
    settings: HealthSettings,
    *,
    proxy_protocol: ProxyVersion | None = None,
    tls: UpstreamTls | None = None,
    speaks_http2: bool = False,
    detector: mysql.Detector | None = None,
    silent: SilentProbe | None = None,
    progress: ProbeProgress | None = None,
    on_waiting: Callable[[], None] | None = None,
) -> str | None:
    """Probe once, without cookies; redirects are not followed.

    Args:
        proxy_protocol: the version of the PROXY header to begin the connection with; None: send
            none.
        tls: the TLS settings; None: connect in plain text.
        speaks_http2: whether to send the request by HTTP/2.
        detector: remembers from earlier probes whether the backend is a MySQL server.
        silent: remembers the errors of earlier UDP probes of this backend.
        progress: is told how far the probe has got, unless it uses UDP.
        on_waiting: called once the probe merely waits for the backend, unless it ends before that.

    Returns:
        An error message, which is empty if the backend is healthy. `ASKS_FOR_DRAIN` if the backend
        asks for a drain. None if this node is out of descriptors, and could not make the probe.
    """
    conversation = Conversation(settings, detector or mysql.Detector(), on_waiting)
    progress = progress or ProbeProgress()
    uses_udp = settings.path is None and settings.protocol == "udp"
    try:
        if uses_udp and not settings.steps:
            if on_waiting is not None:
                on_waiting()  # Most services do not answer, so the probe waits for its time-out.
            with closing(SilentProbe(UdpPort(), UdpPort())) as one_off_probe:
                await (silent or one_off_probe).run(address, timeout_s=settings.timeout_s)
            return ""

        run_probe = partial(
            _probe_by_connection,
            address,
            settings,
            proxy_protocol,
            tls,
            speaks_http2,
            conversation,
            progress,
        )
        if uses_udp:
            run_probe = partial(_probe_by_datagrams, address, conversation)
        timeout_message = await _run_with_timeout(run_probe, settings.timeout_s, on_waiting)
        if conversation.has_passed:
            return ""
        progress.has_timed_out = bool(timeout_message) and not uses_udp
        # A step that is still waiting explains a time-out better than the general message.
        return conversation.fault or timeout_message
    except UpstreamError as error:
        # Status 503 means that this node is out of resources, which is not the backend's fault.
        # But a missing source address may last for ever, and a start waits for each first result.
        if error.status == 503 and not lacks_source_address(address):
            return None
        return str(error)


async def _run_with_timeout(
    run_probe: Callable[[], Awaitable[None]],
    timeout_s: float,
    on_waiting: Callable[[], None] | None,
) -> str:
    """Await `run_probe`; return an error message if it times out, else an empty string.

    `on_waiting` is called if the probe is still running after a short while.

    Raises:
        UpstreamError: the probe has failed.
    """
    if on_waiting is None:
        with own_time.move_on_after(timeout_s):
            await run_probe()
            return ""
        return f"no answer within {timeout_s:g} s"

    fault: UpstreamError | None = None
    starting_s = min(timeout_s / own_time.STEPS, PROBE_START_S_MAX)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_call_after, starting_s, on_waiting)
        try:
            timeout_message = await _run_with_timeout(run_probe, timeout_s, None)
        except UpstreamError as error:
            fault = error  # If raised inside the nursery, it would become an exception group.
        nursery.cancel_scope.cancel()
    if fault is not None:
        raise fault
    return timeout_message


async def _call_after(wait_s: float, call: Callable[[], None]) -> None:
    await trio.sleep(wait_s)
    call()


async def _probe_by_datagrams(address: Address, conversation: Conversation) -> None:
    with await connect_udp(address) as sock:
        try:
            await conversation.run_steps(sock)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError):
                # Hosts rate-limit ICMP errors, so other closed ports there may now stay silent. A
                # throwaway `UdpPort` records the refusal for the whole machine.
                UdpPort().note_refusal(sock.getpeername()[0])
            raise connect_failure(address, error) from error


async def _probe_by_connection(
    address: Address,
    settings: HealthSettings,
    proxy_protocol: ProxyVersion | None,
    tls: UpstreamTls | None,
    speaks_http2: bool,
    conversation: Conversation,
    progress: ProbeProgress,
) -> None:
    """Return if the backend is healthy; else raise `UpstreamError`, as `connect_tcp` does."""
    proxy_header = b"" if proxy_protocol is None else partial(_proxy_header, proxy_protocol)
    # The caller's time-out covers the whole probe, including the connect.
    if settings.only_connects and proxy_protocol is None and tls is None:
        sock = await connect_unseen(address)
    else:
        sock = await connect(address, tls, timeout_s=math.inf, first=proxy_header)
    progress.is_connected = True
    if sock is None:
        return

    with sock:
        host = settings.host or _host_of(address, tls)
        has_tls = tls is not None
        try:
            if settings.path is None:
                if settings.protocol == "grpc":
                    await check_grpc_health(sock, host, has_tls=has_tls)
                await conversation.run_steps(sock)
                if settings.only_connects:
                    await conversation.look_for_mysql(sock, address.port)
                if conversation.is_mysql:
                    await conversation.complete_mysql_handshake(sock)
            elif speaks_http2:
                await probe_page_by_http2(sock, settings, host, has_tls=has_tls)
            else:
                await probe_page(sock, settings, host)
        except OSError as error:
            fault = f"the connection to the backend broke: {describe(error)}"
            raise UpstreamError(status_of(error), fault) from error


def _proxy_header(version: ProxyVersion, local_address: Address, backend_address: Address) -> bytes:
    return write_own_header(version, AddressPair(local_address, backend_address))


def _host_of(address: Address, tls: UpstreamTls | None) -> str:
    """Return the value of the Host field: the address, without the default port."""
    if isinstance(address, UnixAddress):
        return address.host
    return str(address).removesuffix(":80" if tls is None else ":443")
