"""Opens TLS connections to the backends of a pool, and builds the contexts for them.

The latest TLS session of each backend is kept, so that the next handshake can resume it.
"""

__lazy_modules__ = ["meshlb.config.certificates.loading", "meshlb.config.certificates.tls_policy"]

import copy
import hashlib
import math
import os
import socket
import ssl
import time
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from meshlb.bounded import cache, keep_newest
from meshlb.config.certificates.dates import EXPIRY_WARNING_PERIOD, warning_period
from meshlb.config.certificates.loading import Authorities, load_certificate
from meshlb.config.certificates.tls_policy import restricted
from meshlb.config.schema import PoolTlsSettings
from meshlb.errors import ConfigError, UpstreamError
from meshlb.model import Address
from meshlb.net import own_time
from meshlb.net.scheduler import Scheduler, Stage
from meshlb.net.sockets.connecting import Preamble, connect_tcp, describe_address
from meshlb.net.tls.channel import (
    TlsChannel,
    describe_handshake_error,
    is_connection_loss,
    verified_until,
)
from meshlb.net.tls.client_chains import RESUMPTION_S_MAX
from meshlb.net.tls.client_sessions import ClientSession, offer_session, save_session
from meshlb.net.tls.failures import reason_with_backend
from meshlb.outcomes import Reason

SESSIONS_MAX: Final = 4_096
"""The most pairs of backend address and SNI name for which the latest TLS session is kept.

Beyond that all are forgotten, as backends may come and go.
"""

_HOSTNAME_MISMATCH: Final = 62  # X509_V_ERR_HOSTNAME_MISMATCH


class _BackendContext(ssl.SSLContext):
    """A context that also has the digests of the CA certificates in the pool's `tls.ca`."""

    authorities: frozenset[bytes] = frozenset()


_shared_contexts = weakref.WeakValueDictionary[object, _BackendContext]()
"""The contexts that pools share, by their files and options; see `_shared_context`."""


class ServerNameError(Exception):
    """A backend has no certificate for the SNI name that was taken from a client's request.

    That is not the backend's fault, so it is not an `UpstreamError`.
    """


class _HandshakeError(UpstreamError):
    """A backend has accepted a connection, but its TLS handshake has failed."""


class UpstreamTls:
    """The TLS settings of one pool, ready to use, with the latest session of each address.

    Attributes:
        expiring_chains: the validity period (not before, not after) of each backend's chain whose
            renewal was overdue at the last full handshake, as Unix time. It is used for warnings.
        authorities: digests of the CA certificates that backends are verified with; empty if these
            are the system's, or if backends are not verified.
        context: the CAs to verify backends with, and the certificate to present to them.
    """

    def __init__(self, settings: PoolTlsSettings, *, pool: str, protocol: str = "http/1.1") -> None:
        """Read the files.

        Args:
            protocol: the ALPN name of the protocol spoken on the connections.

        Raises:
            ConfigError: one of the files cannot be used.
        """
        self._settings = settings
        self._needs_http2 = protocol == "h2"
        try:
            self.context = _shared_context(settings, is_http2=self._needs_http2)
            self._http1_context = self.context
            if self._needs_http2:
                self._http1_context = _shared_context(settings, is_http2=False)
        except (OSError, ValueError) as error:
            raise ConfigError([f"pool {pool}: tls: {error}"]) from error

        self.authorities = self.context.authorities
        self.expiring_chains: dict[Address, tuple[float, float]] = {}
        self._sessions: dict[tuple[Address, str], tuple[ClientSession, float]] = {}
        """The session to resume, and until when, by backend address and SNI name."""
        self._latest_channels: weakref.WeakValueDictionary[tuple[Address, str], TlsChannel] = (
            weakref.WeakValueDictionary()
        )
        """The latest connection for each address and SNI name, until its session has been saved."""
        self._served_hosts: dict[str, None] = {}
        """The hosts from requests with which a handshake has succeeded, at most `SESSIONS_MAX`."""

    def for_http1(self) -> UpstreamTls:
        """Return a copy for HTTP/1, with TLS sessions of its own, without reading the files."""
        other = copy.copy(self)
        other.context = self._http1_context
        other._needs_http2 = False
        other.expiring_chains = {}
        other._sessions = {}
        other._latest_channels = weakref.WeakValueDictionary()
        return other

    def server_name_for(self, address: Address) -> str:
        """Return the name for SNI, which the certificate of the backend at `address` must have."""
        # A final dot only bypasses the resolver's search domains. Neither SNI (RFC 6066 3) nor
        # certificates have it.
        return self._settings.server_name or address.host.removesuffix(".")

    async def connect(
        self,
        address: Address,
        *,
        timeout_s: float,
        first: Preamble,
        scheduler: Scheduler | None = None,
        host: str = "",
    ) -> TlsChannel:
        """Return a TLS connection to a backend, with its handshake done.

        The arguments are those of this module's function `connect`.

        Raises:
            UpstreamError: the connection or the handshake has failed, or has timed out.
            ServerNameError: the backend has no certificate for `host`.
        """
        if not host:
            return await self._connect(address, timeout_s, first, scheduler, "")
        channel = await self._connect_for_host(address, timeout_s, first, scheduler, host)
        keep_newest(self._served_hosts, host, None, SESSIONS_MAX)
        return channel

    async def _connect_for_host(
        self,
        address: Address,
        timeout_s: float,
        first: Preamble,
        scheduler: Scheduler | None,
        host: str,
    ) -> TlsChannel:
        """Connect with a request's `host`; if that fails, find out whether the name is at fault."""
        deadline = own_time.current_time() + timeout_s

        async def connect_for(name: str) -> TlsChannel:
            remaining_s = max(0.0, deadline - own_time.current_time())
            return await self._connect(address, remaining_s, first, scheduler, name)

        try:
            return await self._connect(address, timeout_s, first, scheduler, host)
        except _HandshakeError as error:
            # An overloaded backend drops some handshakes, also for names that the pool serves.
            if error.may_be_restart and host in self._served_hosts:
                raise
            # Some servers refuse an unknown name with a general alert, or close the connection. A
            # broken backend does the same, but then also for the pool's own server name.
            try:
                (await connect_for("")).close()
            except UpstreamError:
                raise error from error.__cause__

        try:
            return await connect_for(host)  # The backend may have recovered just now.
        except _HandshakeError as error:
            raise ServerNameError(f"{error}, but only for the name {host}") from error

    async def _connect(
        self,
        address: Address,
        timeout_s: float,
        first: Preamble,
        scheduler: Scheduler | None,
        host: str,
    ) -> TlsChannel:
        """Open one connection, and complete its handshake; see `connect`."""
        address_and_name = address, host or self.server_name_for(address)
        # This clock stands still while the process is stalled, which is not the backend's fault.
        deadline = own_time.current_time() + timeout_s
        sock = await connect_tcp(address, timeout_s=timeout_s, preamble=first)
        remaining_s = deadline - own_time.current_time()

        try:
            channel = await _run_scheduled(scheduler, partial(self._wrap, sock, address_and_name))
        except (OSError, ValueError) as error:
            sock.close()
            raise UpstreamError(
                502,
                f"{describe_address(address)}: cannot start TLS: {error}",
                outcome=Reason.BACKEND_TLS,
            ) from error
        except BaseException:
            sock.close()
            raise

        try:
            with own_time.fail_after(remaining_s):
                await _shake_hands(channel, scheduler, self._settings.alt_names)
        except trio.TooSlowError:
            channel.close()
            message = f"{describe_address(address)}: no TLS handshake within {timeout_s:g} s"
            raise UpstreamError(504, message, outcome=Reason.CONNECT_TIMEOUT) from None
        except OSError as error:
            channel.close()
            self._sessions.pop(address_and_name, None)
            if host and _may_be_unknown_name(error):
                message = f"{describe_address(address)}: no certificate for {host}"
                raise ServerNameError(f"{message}: {describe_handshake_error(error)}") from error
            raise _HandshakeError(
                502,
                f"{describe_address(address)}: TLS handshake failed:"
                f" {describe_handshake_error(error)}",
                may_be_restart=is_connection_loss(error),
                outcome=reason_with_backend(error, Reason.BACKEND_TLS),
            ) from error
        except BaseException:
            channel.close()
            raise

        if self._needs_http2 and channel.tls.selected_alpn_protocol() != "h2":
            channel.close()
            message = (
                f"{describe_address(address)}: the backend speaks TLS but does not offer HTTP/2"
                " (ALPN)"
            )
            raise UpstreamError(502, message, outcome=Reason.NO_HTTP2)

        if not channel.tls.session_reused:
            self._record_expiry(address, channel, host)
        channel.requested_name = host
        self._latest_channels[address_and_name] = channel
        return channel

    def _record_expiry(self, address: Address, channel: TlsChannel, host: str) -> None:
        """Record the expiry of a backend's certificates after a full handshake.

        It limits how long the session may be resumed, and may cause a warning (see
        `expiring_chains`).
        """
        not_after = verified_until(channel.tls) if self._settings.verify else math.inf
        channel.resumable_until = min(time.time() + RESUMPTION_S_MAX, not_after)
        if host:  # Warn only about the certificate for the pool's own server name.
            return

        self.expiring_chains.pop(address, None)
        if 0 < (remaining_s := not_after - time.time()) < EXPIRY_WARNING_PERIOD.total_seconds():
            leaf = channel.tls.getpeercert() or {}
            not_before = ssl.cert_time_to_seconds(str(leaf["notBefore"]))
            lifetime = timedelta(seconds=not_after - not_before)
            is_renewal_overdue = (
                remaining_s < warning_period(lifetime, is_renewed=True).total_seconds()
            )
            if is_renewal_overdue:
                cache(self.expiring_chains, address, (not_before, not_after), SESSIONS_MAX)

    def _wrap(self, sock: socket.socket, address_and_name: tuple[Address, str]) -> TlsChannel:
        """Return a TLS channel over `sock`, set up to resume the latest session if allowed."""
        session, resumable_until = self._latest_session(address_and_name)
        channel = TlsChannel(self.context, sock, server_name=address_and_name[1])
        # Nothing is verified at a resumption, so a session is offered only for a limited time.
        if time.time() < resumable_until:
            offer_session(channel.tls, session)
        channel.resumable_until = resumable_until
        return channel

    def _latest_session(
        self, address_and_name: tuple[Address, str]
    ) -> tuple[ClientSession | None, float]:
        """Return the latest session for an address and SNI name, and until when it may resume.

        Return (None, 0.0) if there is none. Tickets arrive only after the handshake, so the session
        is taken from the latest connection when the next one needs it.
        """
        latest = self._latest_channels.get(address_and_name)
        if latest is not None and latest.fileno() >= 0:
            session = save_session(latest.tls)
            if session is not None:
                cache(
                    self._sessions,
                    address_and_name,
                    (session, latest.resumable_until),
                    SESSIONS_MAX,
                )
                # Save it only once: copying a session costs a tenth of a handshake.
                del self._latest_channels[address_and_name]
        return self._sessions.get(address_and_name, (None, 0.0))


async def connect(
    address: Address,
    tls: UpstreamTls | None,
    *,
    timeout_s: float,
    first: Preamble = b"",
    scheduler: Scheduler | None = None,
    host: str = "",
) -> socket.socket:
    """Return a connection to a backend, in plain text if `tls` is None; see `connect_tcp`.

    Args:
        first: bytes to send before any TLS, such as a PROXY header.
        scheduler: spreads the expensive steps over time; waiting for it is not part of
            `timeout_s`. None is for health probes, whose number does not grow with load, and which
            must not be delayed.
        host: the SNI name, if it is taken from the client's request. If it is empty, the pool's
            server name is used.
    """
    if scheduler is not None:
        # At this stage, a connection waits behind handshakes in progress, but ahead of new clients.
        await scheduler.wait_turn(Stage.ADMITTED)
    if tls is None:
        return await connect_tcp(address, timeout_s=timeout_s, preamble=first)
    return await tls.connect(
        address, timeout_s=timeout_s, first=first, scheduler=scheduler, host=host
    )


def _check_alt_names(channel: TlsChannel, wanted: Collection[str]) -> None:
    """Fail as OpenSSL does, unless the backend's verified certificate has one of these names."""
    # A name with a colon is a URI, such as a SPIFFE ID. A DNS name is also matched by a wildcard
    # for its first label, if at least two labels remain.
    dns_names = {name.lower() for name in wanted if ":" not in name}
    dns_names |= {f"*.{name.partition('.')[2]}" for name in dns_names if name.count(".") > 1}
    accepted = {"DNS": dns_names, "URI": {name for name in wanted if ":" in name}}

    presented: Any = (channel.tls.getpeercert() or {}).get("subjectAltName", ())
    if not any(
        (value.lower() if kind == "DNS" else value) in accepted.get(kind, ())
        for kind, value in presented
    ):
        error = ssl.SSLCertVerificationError()
        error.reason = "CERTIFICATE_VERIFY_FAILED"
        error.verify_code = _HOSTNAME_MISMATCH
        error.verify_message = f"it has none of the names {', '.join(wanted)}"
        raise error


def _may_be_unknown_name(error: OSError) -> bool:
    """Return whether a handshake may have failed because the backend lacks the SNI name."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return True  # An unknown name gets the default certificate, which may have any fault.
    return "UNRECOGNIZED_NAME" in (getattr(error, "reason", None) or "")


def _shared_context(settings: PoolTlsSettings, *, is_http2: bool) -> _BackendContext:
    """Return the context of another pool with the same CAs and certificate, or else a new one.

    Parsing CAs takes long, and one BackendTLSPolicy can apply to hundreds of pools.
    """
    if (version := _version_of_files(settings)) is None:
        return _new_context(settings, is_http2=is_http2)  # This reports the unreadable file.
    key = version, settings.verify, bool(settings.alt_names), settings.min_version, is_http2
    if (context := _shared_contexts.get(key)) is None:
        context = _new_context(settings, is_http2=is_http2)
        if _version_of_files(settings) == version:  # A file may have been replaced meanwhile.
            _shared_contexts[key] = context
    return context


def _version_of_files(settings: PoolTlsSettings) -> object:
    """Return a value that changes with the CAs, certificate and key; None if one is unreadable."""
    paths = settings.ca, settings.cert, settings.key
    if not all(path is None or path.is_file() for path in paths):
        return None
    try:
        digests = tuple(path and hashlib.sha256(path.read_bytes()).digest() for path in paths)
        files = _files_of_system_cas() if settings.verify and settings.ca is None else ()
        return digests, frozenset((stat.st_ino, stat.st_size, stat.st_ctime_ns) for stat in files)
    except OSError:
        return None


def _files_of_system_cas() -> Iterator[os.stat_result]:
    """Yield the status of each file with system CAs that OpenSSL may read.

    A context never forgets a CA that it has read, so it is not reused once these files change.
    """
    default_paths = ssl.get_default_verify_paths()
    if default_paths.cafile:
        yield Path(default_paths.cafile).stat()
    for folder in os.environ.get(
        default_paths.openssl_capath_env, default_paths.openssl_capath
    ).split(":"):
        with suppress(FileNotFoundError), os.scandir(folder) as entries:
            # OpenSSL looks only for names such as `5ed36f99.0`.
            yield from (
                entry.stat() for entry in entries if entry.name[-1].isdigit() and entry.is_file()
            )


def _new_context(settings: PoolTlsSettings, *, is_http2: bool) -> _BackendContext:
    """Build a new context for backends from the files and options in `settings`."""
    authorities = None if settings.ca is None else Authorities(settings.ca)
    context = restricted(_BackendContext(ssl.PROTOCOL_TLS_CLIENT), settings.min_version)
    if is_http2:
        context.set_alpn_protocols(["h2"])
    context.options |= ssl.OP_NO_RENEGOTIATION
    # `openssl.cnf` may set this option, with which a truncated response would pass as complete.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 1.1.1 lacks it.
    # With the option `alt_names`, the certificate needs one of those names instead of the server
    # name. `_check_alt_names` checks that.
    context.check_hostname = settings.verify and not settings.alt_names
    if not settings.verify:
        context.verify_mode = ssl.CERT_NONE
    elif authorities is not None:
        authorities.load(context)
    else:
        context.load_default_certs()
    if settings.cert is not None:
        load_certificate(context, settings.cert, settings.key)
    context.authorities = frozenset() if authorities is None else authorities.digests
    return context


async def _run_scheduled[T](scheduler: Scheduler | None, step: Callable[[], T]) -> T:
    """Return the result of `step`, which runs when the scheduler allows; at once without one."""
    return step() if scheduler is None else await scheduler.run(step, Stage.IN_PROGRESS)


async def _shake_hands(
    channel: TlsChannel, scheduler: Scheduler | None, alt_names: Collection[str]
) -> None:
    while True:
        try:
            await _run_scheduled(scheduler, channel.do_handshake)
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(channel)
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(channel)
        else:
            break
    if alt_names:
        _check_alt_names(channel, alt_names)
