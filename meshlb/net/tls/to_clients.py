"""TLS for the clients of a listener: certificates by name, versions, ALPN and session tickets.

A listener's contexts are built all together or not at all, so a broken file leaves the running ones
alone. Those of *sites* (hosts from Kubernetes objects) are built on demand.

The defaults: TLS 1.3, and 1.2 with forward secrecy and authenticated encryption; no renegotiation,
no compression, no early data. The machine's policy may allow less, see `tls_policy`.

`ServerTls` has one SSL context for each certificate. A handshake begins in the default context. If
there is a choice, OpenSSL calls back: `_note` stores what the ClientHello offers, and then the SNI
callback `_choose` switches contexts. If hosts have their own rules for client certificates (a
`ClientCheck` each), the SNI callback is `_choose_for_host`, which applies these too.

A `TlsProof` records a client's handshake, so that `accepts` can recheck it after a reload. `_proof`
and `PROOF_PROTOCOL` are unrelated: they answer the TLS-ALPN challenges of an ACME authority.
"""

import functools
import hashlib
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

import structlog

from meshlb.bounded import keep_newest
from meshlb.config.schema import CertificateSettings, TlsSettings
from meshlb.config.schema.client_checks import CheckParams, ChecksByHost, params_of
from meshlb.config.schema.sites import NO_SITES, Sites, deep_wildcards
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.core.configuration.acme_schedule import NOTHING_ISSUED, IssuedCertificates
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.core.protocols.tls.certificate_choice import (
    Candidate,
    ClientOffer,
    by_name,
    choose,
    has_choice_of_keys,
)
from meshlb.core.protocols.tls.client_identity import (
    TlsClient,
    first_certificate,
    has_readable_names,
)
from meshlb.core.protocols.tls.names_and_tickets import TicketKeys
from meshlb.errors import ConfigError
from meshlb.net.sockets.tcp import address_of
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.channel import TlsChannel, openssl_of_python, verified_digests
from meshlb.net.tls.client_chains import certificate_of, chain_of, verify_in_handshakes
from meshlb.net.tls.client_checks import VERIFIED_MAX, ClientCheck, client_check_of
from meshlb.net.tls.openssl import Callbacks, Hello, OpenSsl, refusing
from meshlb.net.tls.resumption_trial import resumes_at
from meshlb.net.tls.site_contexts import SiteContexts
from meshlb.net.tls.ssl_internals import with_owner
from meshlb.net.tls.verification import Verification
from meshlb.outcomes import Reason

if TYPE_CHECKING:
    from meshlb.config.certificates.loading import Certificates

TICKETS: Final = 1
"""How many tickets a client gets after a full handshake.

In TLS 1.3 a ticket is valid for one connection, which gets the next ticket; and encrypting a ticket
costs as much as answering a request.
"""

PROOF_PROTOCOL: Final = "acme-tls/1"
PROOF_OFFER: Final = bytes([len(PROOF_PROTOCOL)]) + PROOF_PROTOCOL.encode()
"""The ALPN protocol that authorities offer for a challenge, and its encoding (RFC 8737)."""

log = structlog.get_logger()


class TicketContext(ssl.SSLContext):
    """A context that keeps the callbacks of OpenSSL alive.

    Attributes:
        authorities: digests of the CA certificates that clients are verified with; empty if clients
            need no certificate.
        chain: the certificates that it presents.
    """

    kept: tuple[object, ...] = ()
    authorities: frozenset[bytes] = frozenset()
    chain: "Certificates" = ()


_Candidates = Sequence[Candidate[TicketContext]]


class TlsProof(NamedTuple):
    """What a client's handshake has established, kept to recheck it against later settings."""

    version: str
    """The TLS version, as Python names it: `TLSv1.3`."""
    authorities: frozenset[bytes]
    """Digests of the trusted CA certificates that its certificate was verified with, or of all of
    them if the session was resumed. Empty if it has presented no certificate."""
    chain: bytes = b""
    """Its certificates, see `client_chains`; releases up to 0.2.0.dev0 do not keep them."""
    server_name: bytes = b""
    """See `TlsClient.server_name`."""

    def identify_client(self, address: bytes) -> bytes:
        """Do as the function `identify_client`, also for a connection from another process."""
        return TlsClient.of(address, first_certificate(self.chain), self.server_name)


@functools.cache
def _without_certificate(version: str | None) -> TlsProof:
    return TlsProof(version or "", frozenset())


def proof_of(channel: SocketChannel | None) -> TlsProof | None:
    """Return what the client of an open connection has proved; None if it does not use TLS here."""
    if not isinstance(channel, TlsChannel):
        return None
    tls = channel.tls
    name, trusted = _host_of(channel)
    chain = chain_of(tls) if trusted else b""
    if not chain and not (trusted and certificate_of(tls)):
        proof = _without_certificate(tls.version())
        return proof._replace(server_name=name) if name else proof
    used = trusted.intersection(verified_digests(tls))
    return TlsProof(tls.version() or "", used or trusted, chain, name)


def identify_client(channel: SocketChannel, address: str) -> bytes:
    """Return the client's address; as a `TlsClient` if a certificate or SNI name is recorded."""
    if type(channel) is not TlsChannel:
        return address.encode()
    name, trusted = _host_of(channel)
    certificate = certificate_of(channel.tls) if trusted else b""
    if not (certificate or name):
        return address.encode()
    return TlsClient.of(address.encode(), certificate, name)


def late_refusal(tls: ssl.SSLObject) -> tuple[Reason, str] | None:
    """Return why a client is refused after its handshake; None if it is admitted.

    This stands in for `verification` on a Python that cannot call OpenSSL directly.
    """
    if not (certificate := tls.getpeercert(True)):
        return None
    untrusted = Reason.CLIENT_CERT_UNTRUSTED
    if not has_readable_names(certificate):
        return untrusted, "the names in the peer's certificate cannot be read"
    if tls.session_reused:
        ends = str((tls.getpeercert() or {})["notAfter"])
        if ssl.cert_time_to_seconds(ends) <= time.time():
            return Reason.CLIENT_CERT_EXPIRED, "the peer's certificate has expired"
    of_lists = tls.context.verify_flags & ssl.VERIFY_CRL_CHECK_CHAIN
    if of_lists == ssl.VERIFY_CRL_CHECK_LEAF and not _has_trusted_issuer(tls, certificate):
        return untrusted, "this Python needs the root in `client_ca` to find revoked CAs"
    return None


_with_trusted_issuer: WeakKeyDictionary[ssl.SSLContext, dict[bytes, None]] = WeakKeyDictionary()


def _has_trusted_issuer(tls: ssl.SSLObject, certificate: bytes) -> bool:
    """Return whether a full handshake has shown that a trusted CA itself issued `certificate`.

    A resumed session has no chain, and OpenSSL also resumes one that `late_refusal` has refused.
    """
    known = _with_trusted_issuer.setdefault(tls.context, {})
    digest = hashlib.sha256(certificate).digest()
    # A chain of one or two certificates has no intermediate CA.
    if len(verified_digests(tls)) in (1, 2):
        keep_newest(known, digest, None, VERIFIED_MAX)
    return digest in known


def _host_of(channel: TlsChannel) -> tuple[bytes, frozenset[bytes]]:
    """Return `TlsChannel.host`, or else no name and the CAs of the listener."""
    return channel.host or (b"", getattr(channel.tls.context, "authorities", frozenset()))


class ServerTls:
    """The TLS settings of one listener, ready to use."""

    _is_asked_for_proof = False
    """Whether the latest ClientHello is for an ACME challenge."""
    _offer: ClientOffer | None = None
    """The versions, ciphers, signature schemes and curves of the latest ClientHello."""
    _check: ClientCheck
    _by_host: ChecksByHost
    _checks_by_host = False
    _named = 0, b""
    """The connection of the latest ClientHello, and its server name."""

    def __init__(
        self,
        settings: TlsSettings,
        *,
        listener: str,
        protocols: Sequence[str],
        secrets: Sequence[bytes],
        now: Callable[[], float],
        issued: IssuedCertificates = NOTHING_ISSUED,
        before: "ServerTls | None" = None,
        wall_clock: Callable[[], float] = time.time,
        compiled: Callbacks | None = None,
        sites: Sites | None = None,
    ) -> None:
        """Read the files.

        Args:
            listener: the listener's name; a session can be resumed at any listener of the same
                name.
            protocols: the ALPN protocols, in order of preference; if empty, the client's offer is
                ignored.
            secrets: the cluster's secrets; the first one encrypts tickets, all of them decrypt.
            issued: the certificates that the cluster has obtained from an ACME authority.
            before: what the listener uses now; its contexts are kept where the files are the same.
            wall_clock: returns the time with which the dates of certificates are compared.
            compiled: the callbacks that handshakes use in place of those in Python.
            sites: the hosts from Kubernetes and their certificates; None if the listener has none.

        Raises:
            ConfigError: one of the files cannot be used.
        """
        self._settings = settings
        self._protocols = protocols
        self._now = now
        self._wall_clock = wall_clock
        self._compiled = compiled
        try:
            self._read_checks(sites)
            # A session that began without a certificate must not be resumed where one is required.
            purpose = b"%b %b" % (listener.encode(), self._check.digest)
            self._keys: TicketKeys | None = (
                TicketKeys(secrets, purpose=purpose) if settings.resumption else None
            )
            reusable = self._reusable(before, purpose)
            with ExitStack() as files:
                own = _issued_pairs(settings, issued, files)
                self._lacks_default = not own and all(pair.names for pair in settings.pairs)
                if self._lacks_default:
                    own = [_self_signed_pair(files)]
                self._shares_tickets = settings.resumption and _can_share_tickets(
                    next(iter([*settings.pairs, *own])), compiled
                )
                self._for_other_names, candidates = self._read(settings.pairs, own, reusable)
        except (OSError, ValueError) as error:
            raise ConfigError([f"listener {listener}: tls: {error}"]) from error
        self._default = self._for_other_names[0].context
        self._by_name = by_name(candidates)
        self._proofs: dict[str, ssl.SSLContext] = {}
        self._asked = _asked(issued) if settings.acme is not None else {}
        self._sites = None if sites is None else SiteContexts(sites, self._of_site)
        if self._asked or self._by_host or len(candidates) > 1 or sites is not None:
            self._choose_in_handshakes(candidates)

    def _reusable(
        self, before: "ServerTls | None", purpose: bytes
    ) -> Mapping[tuple[bytes, ...], TicketContext]:
        """If the settings match `before`, adopt its ticket keys and return its contexts."""
        settings = self._settings
        self._params: object = purpose, settings.min_version, settings.resumption, self._protocols
        self._contexts: dict[tuple[bytes, ...], TicketContext] = {}
        """The contexts other than the default one, by the content of their files."""
        if before is None or before._params != self._params:
            return {}
        self._keys = before._keys
        return before._contexts

    def use_sites(self, sites: Sites, changed: Iterable[str]) -> None:
        """Use other sites from now on, which differ only in the `changed` hosts."""
        if self._sites is not None:
            self._sites.use(sites, changed)
            self._by_host = ChecksByHost(self._settings, sites)
            used = (self._settings, *self._settings.hosts, *self._by_host.of_sites.values())
            for params in self._checks.keys() - map(params_of, used):
                del self._checks[params]
            if self._by_host:
                self._check_by_host()

    def use_secrets(self, secrets: Sequence[bytes]) -> None:
        """Encrypt and decrypt tickets with other secrets from now on; see `__init__`."""
        if self._keys is not None:
            self._keys.replace_secrets(secrets)

    @property
    def asks_for_certificates(self) -> bool:
        """Whether clients of some host may be asked for a certificate."""
        return self._checks_by_host or bool(self._check.authorities)

    @property
    def guard(self) -> tuple[object, ...]:
        """The requirements for clients, as a value that a reload compares to detect changes."""
        hosts = [self._check_of(host).digest for host in self._settings.hosts]
        return self._settings.min_version, self._check.digest, hosts

    def accepts(
        self, proof: TlsProof | None, note: Callable[[Verification], None] = lambda found: None
    ) -> bool:
        """Return whether `proof` of a client satisfies these settings.

        None stands for a client in plain text, which only earlier settings can have let in.
        For `note`, see `ClientCheck.accepts`.
        """
        if proof is None:
            return self._check.accepts(frozenset(), b"")
        if self._settings.min_version == "1.3" and proof.version != "TLSv1.3":
            return False
        check = self._check_for(proof.server_name)
        if check is None:
            return False
        if proof.server_name and proof.authorities and not check.authorities:
            return False  # Its certificate would now pass for one of other hosts.
        return check.accepts(proof.authorities, proof.chain, note)

    def _check_for(self, server_name: bytes) -> ClientCheck | None:
        """Return the client certificate rules for an SNI name; None if their files are broken."""
        try:
            return self._check_of(self._by_host.find(server_name))
        except (OSError, ValueError):
            return None

    def _check_of(self, settings: ClientCheckSettings) -> ClientCheck:
        params = params_of(settings)
        if params not in self._checks:
            self._checks[params] = client_check_of(settings)
        return self._checks[params]

    def _read_checks(self, sites: Sites | None) -> None:
        """Read what is demanded of clients; the files of sites are read on demand."""
        self._by_host = ChecksByHost(self._settings, sites or NO_SITES)
        self._checks: dict[CheckParams, ClientCheck] = {}
        self._check = self._check_of(self._settings)
        if self._settings.hosts and openssl_of_python() is None:
            raise ValueError("`hosts` needs CPython with OpenSSL 3; give each host a listener")
        for host in self._settings.hosts:
            self._check_of(host)

    def wrap(self, sock: socket.socket | int) -> TlsChannel:
        """Return a TLS channel over `sock`; call its `shake_hands` next."""
        return TlsChannel(self._default, sock, server_side=True)

    def _read(
        self,
        given: Sequence[CertificateSettings],
        issued: Sequence[CertificateSettings],
        reusable: Mapping[tuple[bytes, ...], TicketContext],
    ) -> tuple[_Candidates, _Candidates]:
        """Return (the default certificate and others with the same names, all certificates).

        The second list is by preference: `given` first, then `issued`, latest expiry first.
        """
        pairs = [*given, *issued]
        first = next(number for number, pair in enumerate(pairs) if not pair.names)
        # Handshakes begin in the first one, which is never reused: its callbacks lead to `self`.
        contexts = [
            self._context(pair) if number == first else self._reused(pair, reusable)
            for number, pair in enumerate(pairs)
        ]
        found = list(map(_candidate, contexts, pairs))
        default = [
            each
            for pair, each in zip(pairs, found, strict=True)
            if not pair.names and each.names == found[first].names
        ]
        ours = sorted(found[len(given) :], key=lambda each: -each.ends)
        return default, [*found[: len(given)], *ours]

    def _reused(
        self, pair: CertificateSettings, reusable: Mapping[tuple[bytes, ...], TicketContext]
    ) -> TicketContext:
        """Return a context for `pair`; making thousands again would take seconds."""
        files = dict.fromkeys((pair.cert, pair.key))
        content = tuple(hashlib.sha256(path.read_bytes()).digest() for path in files)
        context = self._contexts[content] = reusable.get(content) or self._context(pair)
        return context

    def _choose_in_handshakes(self, candidates: _Candidates) -> None:
        """Install the SNI callback, and inspect ClientHellos if the choice depends on them."""
        self._set_sni_callback(self._choose)
        if self._asked or has_choice_of_keys(candidates):
            self._watch_hellos()
        if self._by_host:
            self._check_by_host()

    def _set_sni_callback(self, callback: Callable[..., int | None]) -> None:
        alert = ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        self._default.sni_callback = refusing(with_owner(callback), alert)

    def _check_by_host(self) -> None:
        """From now on, choose each handshake's client certificate rules by its SNI name."""
        if not self._checks_by_host and openssl_of_python() is not None:
            self._checks_by_host = True
            self._set_sni_callback(self._choose_for_host)
            verify_in_handshakes(self._default)
            self._watch_hellos()

    def _watch_hellos(self) -> None:
        self._cipher_ids = frozenset(each["id"] & 0xFFFF for each in self._default.get_ciphers())
        if (openssl := openssl_of_python()) is not None:
            self._default.kept += (openssl.watch_offers(self._default, self._note),)

    def _note(self, hello: Hello) -> None:
        self._is_asked_for_proof = bool(self._asked) and PROOF_OFFER in hello.protocols
        self._offer = hello.offer._replace(allowed=self._cipher_ids)
        if self._checks_by_host:
            self._named = hello.connection, hello.server_name.lower().rstrip(b".")
            if (check := self._check_for(self._named[1])) is not None:
                check.limit_resumption(hello.connection)

    def _choose_for_host(
        self, channel: TlsChannel, name: str | None, context: ssl.SSLContext
    ) -> int | None:
        """Call `_choose`, and apply the host's `ClientCheck`; return an alert to refuse."""
        (connection, server_name), self._named = self._named, (0, b"")
        if connection != OpenSsl.connection_of(channel.tls):
            return None  # A second ClientHello, which only the default context notes.
        if channel.host is not None:
            # With another name than the first one, it could resume a session of that other host.
            is_same = server_name == channel.host[0]
            return None if is_same else ssl.ALERT_DESCRIPTION_ILLEGAL_PARAMETER
        if (check := self._check_for(server_name)) is None:
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        self._choose(channel, name, context)
        channel.host = server_name, check.authorities
        if not self.is_acme_challenge(channel):
            check.impose(connection)
            if check.authorities:
                verify_in_handshakes(channel.tls.context)
        return None

    def is_acme_challenge(self, channel: TlsChannel) -> bool:
        """Return whether `channel` was opened only for an ACME TLS-ALPN challenge."""
        return bool(self._proofs) and channel.tls.context in self._proofs.values()

    def _choose(self, channel: TlsChannel, name: str | None, context: ssl.SSLContext) -> None:
        """Switch to the context of the certificate for `name`, which the client has sent by SNI."""
        if channel.tls.context is not self._default:
            return  # This is the client's second ClientHello, and its certificate stays.
        if self._is_asked_for_proof:
            proof = self._proof((name or "").lower())
            if proof is not None:
                channel.tls.context = proof
            return
        candidates = self._by_name.find(name) if name else self._for_nameless(channel)
        candidates = self._with_sites((name or "").lower().removesuffix("."), candidates)
        chosen = choose(candidates or self._for_other_names, self._offer, self._wall_clock())
        if chosen.context is not context:
            channel.tls.context = chosen.context

    def _with_sites(self, name: str, own: _Candidates | None) -> _Candidates | None:
        """Return the certificates for `name`: exact names first, configured ones before sites'."""
        if self._sites is None:
            return own
        for host in (name, f"*.{name.partition('.')[2]}") if name else ():
            if own and host in own[0].names:
                return own
            if (found := self._sites.find(host, name)) is not None:
                return [found]
        for host in () if own else (*deep_wildcards(name), "**"):
            if (found := self._sites.find(host, name)) is not None:
                return [found]
        if not own and self._lacks_default and (found := self._sites.default) is not None:
            return [found]
        return own

    def _of_site(self, path: Path) -> Candidate[TicketContext]:
        from meshlb.config.certificates.loading import read_site_certificate

        context = _empty_context()
        context.chain = read_site_certificate(path, context)
        pair = CertificateSettings.model_construct(cert=path, key=path)
        return _candidate(self._completed(context), pair)

    def _for_nameless(self, channel: TlsChannel) -> _Candidates | None:
        """Return the certificates for a client that connects by IP address, and so sends no name.

        Behind NAT, the address of the socket is not the one in the certificate.
        """
        acme = self._settings.acme
        ips = [] if acme is None else [host for host in acme.hosts if as_ip(host) is not None]
        return next(filter(None, map(self._by_name.find, [address_of(channel).host, *ips])), None)

    def _proof(self, name: str) -> ssl.SSLContext | None:
        """Return the context that answers an authority's challenge for `name`, or None."""
        if name not in self._proofs and name in self._asked:
            from meshlb.net.tls.made_certificates import as_file, proof

            with as_file(proof(*self._asked[name])) as path:
                context = _bare_context(CertificateSettings.model_construct(cert=path, key=path))
            context.set_alpn_protocols([PROOF_PROTOCOL])
            self._proofs[name] = context
        return self._proofs.get(name)

    def _context(self, pair: CertificateSettings) -> TicketContext:
        return self._completed(_bare_context(pair))

    def _completed(self, context: TicketContext) -> TicketContext:
        """Apply the listener's settings to a context that has its certificate."""
        from meshlb.config.certificates.tls_policy import allowed_params

        params = allowed_params(self._settings.min_version, is_server=True)
        context.minimum_version = params.versions[0]
        if self._protocols:
            _speak(context, self._protocols, self._compiled)
        self._check.load(context)
        context.authorities = self._check.authorities
        if (openssl := openssl_of_python()) is not None:
            openssl.store_no_sessions(context)
            if context.authorities:
                verify_in_handshakes(context)
            else:
                openssl.send_chain_as_loaded(context)  # It has no CAs.
        context.num_tickets = TICKETS
        if self._keys is None or (context.authorities and openssl is None):
            context.num_tickets = 0
            context.options |= ssl.OP_NO_TICKET
        elif self._shares_tickets:
            _share_tickets(context, self._keys, self._now, self._compiled)
        return context


def _candidate(context: TicketContext, pair: CertificateSettings) -> Candidate[TicketContext]:
    from meshlb.config.certificates import loading
    from meshlb.net.tls.made_certificates import is_made_here

    own = context.chain[0]
    served = loading.served_names(own)
    return Candidate(
        context,
        names=frozenset(map(str.lower, pair.names or served or loading.common_names(own))),
        key_type=loading.key_type_of(own),
        begins=own.not_valid_before_utc.timestamp(),
        ends=loading.usable_until(context.chain).timestamp(),
        is_last_resort=not served or not loading.is_for_servers(own) or is_made_here(own),
    )


def _issued_pairs(
    settings: TlsSettings, issued: IssuedCertificates, files: ExitStack
) -> list[CertificateSettings]:
    """Return the cluster's issued certificates, and self-signed ones for the hosts that lack one.

    The result can be used as long as `files` are open.
    """
    acme = settings.acme
    if acme is None:
        return []
    from meshlb.config.certificates.loading import read_certificates, served_names
    from meshlb.net.tls.made_certificates import as_file, self_signed

    paths = [files.enter_context(as_file(pair)) for pair in issued.pairs.get(acme.ident, ())]
    served = {name for path in paths for name in served_names(read_certificates(path)[0])}
    if lacking := [host for host in acme.hosts if host not in served]:
        paths.append(files.enter_context(as_file(self_signed(lacking))))
    return [CertificateSettings.model_construct(cert=path, key=path) for path in paths]


def _self_signed_pair(files: ExitStack) -> CertificateSettings:
    """Return the certificate of a listener that has no default one, while `files` are open."""
    from meshlb.net.tls.made_certificates import as_file, placeholder

    path = files.enter_context(as_file(placeholder()))
    return CertificateSettings.model_construct(cert=path, key=path)


def _asked(issued: IssuedCertificates) -> dict[str, tuple[str, bytes]]:
    """Map the SNI name of each TLS-ALPN challenge to (host, digest); see RFC 8737 and RFC 8738.

    Authorities connect to port 443, even for names of other listeners.
    """
    asked = {}
    for host, answers in issued.answers.items():
        digests = [answer.digest for answer in answers if answer.digest]
        if digests:
            ip = as_ip(host)
            asked[host if ip is None else ip.reverse_pointer] = host, digests[-1]
    return asked


def _bare_context(pair: CertificateSettings) -> TicketContext:
    from meshlb.config.certificates.loading import load_certificate

    context = _empty_context()
    context.chain = load_certificate(context, pair.cert, pair.key)
    return context


def _empty_context() -> TicketContext:
    from meshlb.config.certificates.tls_policy import restricted

    context = restricted(TicketContext(ssl.PROTOCOL_TLS_SERVER))
    # All ciphers are good, and the client knows which one is fast on its processor.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    context.options |= ssl.OP_NO_RENEGOTIATION
    # Many clients send a FIN without close_notify, and requests state their own length. Without
    # this option OpenSSL would write nothing more, though the client may wait for its response.
    context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 1.1.1 needs none.
    return context


def _speak(context: TicketContext, protocols: Sequence[str], compiled: Callbacks | None) -> None:
    context.set_alpn_protocols(protocols)
    openssl = openssl_of_python()
    if openssl is not None:
        context.kept += (
            openssl.require_alpn(context, tuple(map(str.encode, protocols)), compiled),
        )


def _share_tickets(
    context: TicketContext, keys: TicketKeys, now: Callable[[], float], compiled: Callbacks | None
) -> None:
    openssl = openssl_of_python()
    assert openssl is not None
    context.kept += (openssl.share_tickets(context, keys, now, compiled),)


@functools.cache
def _can_share_tickets(pair: CertificateSettings, compiled: Callbacks | None) -> bool:
    """Return whether sessions can be resumed in another context, as tried out in memory."""
    if openssl_of_python() is None:
        return False
    contexts = []
    for _ in range(2):
        contexts.append(context := _bare_context(pair))
        _share_tickets(context, TicketKeys((b"trial",), purpose=b"trial"), lambda: 0.0, compiled)
    works = resumes_at(*contexts)
    if not works:
        log.warning(
            "self-test of shared TLS session tickets failed: sessions resume only where they began"
        )
    return works
