"""TLS for the clients of a listener: certificates by name, versions, ALPN and session tickets.

A listener's contexts are built all together or not at all, so a broken file leaves the running ones
alone. The contexts of sites, which are hosts from Kubernetes objects, are built on demand.

The defaults: TLS 1.3, and 1.2 with forward secrecy and authenticated encryption; no renegotiation,
no compression, no early data. The machine's policy in `openssl.cnf` may allow less.

`ServerTls` has one SSL context for each certificate. A handshake begins in the default context. If
there is a choice, OpenSSL calls back: `_on_client_hello` stores what the ClientHello offers, and
then the SNI callback `_choose_certificate` switches contexts. If hosts have their own policies for
client certificates (a `ClientCertPolicy` each), the SNI callback is `_on_sni_with_host_policies`,
which applies these too.

A `TlsProof` records what a client has proved in its handshake, so that `accepts` can recheck it
after a reload.

A `pair` is the settings of one certificate and its key. `direct_openssl()` gives access to the
functions of OpenSSL that Python's `ssl` lacks; it is None if this Python cannot call them.
"""

__lazy_modules__ = [
    "meshlb.config.certificates",
    "meshlb.config.certificates.loading",
    "meshlb.config.certificates.tls_policy",
    "meshlb.net.tls.made_certificates",
]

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
from meshlb.config.certificates import loading
from meshlb.config.certificates.loading import (
    load_certificate,
    read_certificates,
    read_site_certificate,
    served_names,
)
from meshlb.config.certificates.tls_policy import allowed_params, restricted
from meshlb.config.schema import CertificateSettings, TlsSettings
from meshlb.config.schema.client_checks import (
    ClientCheckParams,
    ClientChecksByHost,
    client_check_params,
)
from meshlb.config.schema.sites import NO_SITES, Site, Sites, deep_wildcards
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.core.configuration.acme_schedule import NOTHING_ISSUED, IssuedCertificates
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.core.protocols.proxy_protocol import ClientTls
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
    sole_common_name,
)
from meshlb.core.protocols.tls.names_and_tickets import TicketKeys, is_dns_name
from meshlb.errors import ConfigError
from meshlb.net.sockets.tcp import address_of
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.channel import TlsChannel, direct_openssl, verified_digests
from meshlb.net.tls.client_chains import certificate_of, chain_of, verify_in_handshakes
from meshlb.net.tls.client_checks import (
    CACHED_VERIFICATIONS_MAX,
    ClientCertPolicy,
    client_cert_policy_for,
    prevent_resumption,
)
from meshlb.net.tls.made_certificates import as_file, is_made_here, placeholder, proof, self_signed
from meshlb.net.tls.openssl import ClientHelloFields, NativeTlsCallbacks, OpenSsl, fail_closed
from meshlb.net.tls.resumption_trial import can_resume_across
from meshlb.net.tls.site_contexts import SiteContexts
from meshlb.net.tls.ssl_internals import silence_undecodable_server_names, with_owner
from meshlb.net.tls.verification import Verification
from meshlb.outcomes import Reason

if TYPE_CHECKING:
    from meshlb.config.certificates.loading import Certificates

TICKETS_PER_HANDSHAKE: Final = 1
"""How many tickets a client gets after a full handshake.

In TLS 1.3 a ticket is valid for one connection, which gets the next ticket; and encrypting a ticket
costs as much as answering a request.
"""

ACME_ALPN_PROTOCOL: Final = "acme-tls/1"
ACME_ALPN_ENCODED: Final = bytes([len(ACME_ALPN_PROTOCOL)]) + ACME_ALPN_PROTOCOL.encode()
"""The ALPN protocol that an ACME CA offers for a challenge, and its encoding (RFC 8737)."""

log = structlog.get_logger()


class ListenerContext(ssl.SSLContext):
    """A server context for one certificate, which keeps its OpenSSL callbacks alive.

    Attributes:
        callback_refs: the callback objects, of which OpenSSL holds only the addresses.
        authorities: digests of the CA certificates that clients are verified with; empty if clients
            need no certificate.
        chain: the certificates that it presents.
    """

    callback_refs: tuple[object, ...] = ()
    authorities: frozenset[bytes] = frozenset()
    chain: Certificates = ()


_Candidates = Sequence[Candidate[ListenerContext]]
"""Certificates to choose from, each with its context, names, key type and validity period."""


class TlsProof(NamedTuple):
    """What a client's handshake has established, kept to recheck it against later settings."""

    version: str
    """The TLS version, as Python names it: `TLSv1.3`."""
    authorities: frozenset[bytes]
    """The digests of the trusted CA certificates that the client was verified with, or of all
    trusted ones if the session was resumed. Empty if the client has presented no certificate.
    """
    chain: bytes = b""
    """The client's certificate and intermediates as concatenated DER."""
    server_name: bytes = b""
    """The SNI name that has selected the client's CAs; empty if all names have the same CAs."""

    def identify_client(self, address: bytes) -> bytes:
        """Return `address` as a `TlsClient`, with the client's certificate and SNI name.

        This needs no channel, so it also works for a connection from another process.
        """
        return TlsClient.of(address, first_certificate(self.chain), self.server_name)


@functools.cache
def _without_certificate(version: str | None) -> TlsProof:
    """Return the proof that all clients without a certificate share, for one TLS version."""
    return TlsProof(version or "", frozenset())


def tls_proof_of(channel: SocketChannel | None) -> TlsProof | None:
    """Return what the client of an open connection has proved; None if it does not use TLS here."""
    if not isinstance(channel, TlsChannel):
        return None
    tls = channel.tls
    server_name, trusted_cas = _sni_and_cas_of(channel)
    chain = chain_of(tls) if trusted_cas else b""
    if not chain and not (trusted_cas and certificate_of(tls)):
        proof = _without_certificate(tls.version())
        return proof._replace(server_name=server_name) if server_name else proof

    # A resumed session has no verified chain, so any of the trusted CAs may have been used.
    used_cas = trusted_cas.intersection(verified_digests(tls))
    return TlsProof(tls.version() or "", used_cas or trusted_cas, chain, server_name)


def identify_client(channel: SocketChannel, address: str) -> bytes:
    """Return the client's `address` as bytes, along with its identity in TLS if it has one.

    If a certificate or an SNI name is recorded, the result is a `TlsClient`, a subclass of bytes
    that carries them.
    """
    if type(channel) is not TlsChannel:
        return address.encode()
    server_name, trusted_cas = _sni_and_cas_of(channel)
    certificate = certificate_of(channel.tls) if trusted_cas else b""
    if not (certificate or server_name):
        return address.encode()
    return TlsClient.of(address.encode(), certificate, server_name)


def describe_client_tls(channel: SocketChannel) -> ClientTls | None:
    """Return what backends may learn of an open connection's TLS; None if it has none here."""
    if type(channel) is not TlsChannel:
        return None
    tls = channel.tls
    server_name, trusted_cas = _sni_and_cas_of(channel)
    certificate = certificate_of(tls) if trusted_cas else b""
    # If a name has selected the CAs, only that name may appear next to the certificate.
    if channel.sni_and_cas is None and (openssl := direct_openssl()) is not None:
        server_name = openssl.server_name_of(tls).lower().removesuffix(b".")
    return ClientTls(
        version=(tls.version() or "").encode(),
        server_name=server_name if is_dns_name(server_name.decode("latin-1")) else b"",
        is_verified=bool(certificate),
        is_resumed=tls.session_reused,
        common_name=sole_common_name(certificate) if certificate else b"",
    )


def refusal_after_handshake(tls: ssl.SSLObject) -> tuple[Reason, str] | None:
    """Check a client's certificate after its handshake; return None if it is admitted.

    Otherwise return the reason for refusing it, and a message. This stands in for the module
    `verification` on a Python that cannot call OpenSSL directly.
    """
    if not (certificate := tls.getpeercert(True)):
        return None
    untrusted = Reason.CLIENT_CERT_UNTRUSTED
    if not has_readable_names(certificate):
        return untrusted, "the names in the peer's certificate cannot be read"
    if tls.session_reused:  # OpenSSL verifies nothing at a resumption.
        not_after = str((tls.getpeercert() or {})["notAfter"])
        if ssl.cert_time_to_seconds(not_after) <= time.time():
            return Reason.CLIENT_CERT_EXPIRED, "the peer's certificate has expired"

    # If only the client's own certificate was checked against the CRLs, an intermediate CA may be
    # revoked unnoticed. So there must be none.
    crl_flags = tls.context.verify_flags & ssl.VERIFY_CRL_CHECK_CHAIN
    if crl_flags == ssl.VERIFY_CRL_CHECK_LEAF and not _has_trusted_issuer(tls, certificate):
        return untrusted, "this Python needs the root in `client_ca` to find revoked CAs"
    return None


_with_trusted_issuer: WeakKeyDictionary[ssl.SSLContext, dict[bytes, None]] = WeakKeyDictionary()
"""For each context, the digests of client certificates that a trusted CA has issued directly."""


def _has_trusted_issuer(tls: ssl.SSLObject, certificate: bytes) -> bool:
    """Return whether a full handshake has shown that a trusted CA itself issued `certificate`.

    The answer is remembered, because a resumed session has no chain to look at. Nor can resumption
    be taken as approval: OpenSSL also resumes a session that `refusal_after_handshake` has refused.
    """
    known = _with_trusted_issuer.setdefault(tls.context, {})
    digest = hashlib.sha256(certificate).digest()
    # A chain of one or two certificates has no intermediate CA.
    if len(verified_digests(tls)) in (1, 2):
        keep_newest(known, digest, None, CACHED_VERIFICATIONS_MAX)
    return digest in known


def _sni_and_cas_of(channel: TlsChannel) -> tuple[bytes, frozenset[bytes]]:
    """Return a client's SNI name, and the digests of the CAs that apply to it.

    The name is empty if the listener has the same CAs for all names.
    """
    return channel.sni_and_cas or (b"", getattr(channel.tls.context, "authorities", frozenset()))


class ServerTls:
    """The TLS settings of one listener, ready to use.

    OpenSSL runs the ClientHello callback and the SNI callback of a handshake one right after the
    other. So the attributes for "the latest ClientHello" can pass data from the first to the
    second.
    """

    _is_acme_hello = False
    """Whether the latest ClientHello is for an ACME challenge."""
    _watches_hellos = False
    """Whether `_watch_hellos` has been called."""
    _offer: ClientOffer | None = None
    """The versions, ciphers, signature schemes and curves of the latest ClientHello."""
    _default_policy: ClientCertPolicy
    """The listener's policy for client certificates, for hosts without their own."""
    _settings_by_host: ClientChecksByHost
    """Finds the client certificate settings of a host; it is false if all hosts have the same."""
    _has_host_policies = False
    """Whether the callbacks that choose a policy by the SNI name have been installed."""
    _latest_hello = 0, b""
    """The `SSL` pointer of the connection with the latest ClientHello, and its SNI name."""

    def __init__(
        self,
        settings: TlsSettings,
        *,
        listener: str,
        protocols: Sequence[str],
        secrets: Sequence[bytes],
        now: Callable[[], float],
        issued: IssuedCertificates = NOTHING_ISSUED,
        previous: ServerTls | None = None,
        wall_clock: Callable[[], float] = time.time,
        c_callbacks: NativeTlsCallbacks | None = None,
        sites: Sites | None = None,
    ) -> None:
        """Read the certificates and other files, and build the contexts.

        Args:
            listener: the listener's name; a session can be resumed at any listener of the same
                name.
            protocols: the ALPN protocols, in order of preference; if empty, the client's offer is
                ignored.
            secrets: the cluster's secrets; the first one encrypts tickets, all of them decrypt.
            now: returns the time by which the ticket keys rotate.
            issued: the certificates that the cluster has obtained from an ACME CA.
            previous: what the listener has used so far; its contexts are reused for unchanged
                files.
            wall_clock: returns the time with which the dates of certificates are compared.
            c_callbacks: the C callbacks that handshakes use in place of those in Python.
            sites: the hosts from Kubernetes and their certificates; None if the listener has none.

        Raises:
            ConfigError: one of the files cannot be used.
        """
        self._settings = settings
        self._protocols = protocols
        self._now = now
        self._wall_clock = wall_clock
        self._c_callbacks = c_callbacks
        try:
            self._load_policies(sites)
            # The ticket keys depend on the policy for client certificates, because a session that
            # began without a certificate must not be resumed where one is required.
            key_purpose = b"%b %b" % (listener.encode(), self._default_policy.digest)
            self._ticket_keys: TicketKeys | None = (
                TicketKeys(secrets, purpose=key_purpose) if settings.resumption else None
            )
            reusable = self._inherit_from(previous, key_purpose)
            with ExitStack() as files:
                managed_pairs = _acme_pairs(settings, issued, files)
                # A configured certificate with `names` is never the default.
                self._lacks_default = not managed_pairs and all(
                    pair.names for pair in settings.pairs
                )
                if self._lacks_default:
                    managed_pairs = [_self_signed_pair(files)]
                # Tickets are shared with other nodes only if a self-test with one certificate
                # succeeds.
                self._shares_tickets = settings.resumption and _can_share_tickets(
                    next(iter([*settings.pairs, *managed_pairs])), c_callbacks
                )
                self._default_candidates, candidates = self._load_certificates(
                    settings.pairs, managed_pairs, reusable
                )
        except (OSError, ValueError) as error:
            raise ConfigError([f"listener {listener}: tls: {error}"]) from error

        self._default_context = self._default_candidates[0].context
        """The context in which each handshake begins."""
        self._candidates_by_name = by_name(candidates)
        self._challenge_contexts: dict[str, ssl.SSLContext] = {}
        """The contexts that answer ACME challenges, by SNI name; they are built on demand."""
        self._challenges = _pending_challenges(issued) if settings.acme is not None else {}
        """The host and the digest of each pending ACME TLS-ALPN challenge, by SNI name."""
        self._sites = None if sites is None else SiteContexts(sites, self._load_site_certificate)
        if self._challenges or self._settings_by_host or len(candidates) > 1 or sites is not None:
            self._install_callbacks(candidates)
        if sites is not None:
            self._watch_hellos_for(sites.hosts.values())

    def _inherit_from(
        self, previous: ServerTls | None, key_purpose: bytes
    ) -> Mapping[tuple[bytes, ...], ListenerContext]:
        """If the settings match `previous`, adopt its ticket keys and return its contexts."""
        settings = self._settings
        self._context_params: object = (
            key_purpose,
            settings.min_version,
            settings.resumption,
            self._protocols,
        )
        """All settings that go into a context; contexts are reused only while these are equal."""
        self._contexts: dict[tuple[bytes, ...], ListenerContext] = {}
        """The contexts other than the default one, by the content of their files."""
        if previous is None or previous._context_params != self._context_params:
            return {}
        self._ticket_keys = previous._ticket_keys
        return previous._contexts

    def use_sites(self, sites: Sites, changed: Iterable[str]) -> None:
        """Switch to `sites`, which differ from the current ones only in the `changed` hosts."""
        if self._sites is not None:
            changed = list(changed)
            self._sites.update_sites(sites, changed)
            self._watch_hellos_for(filter(None, map(sites.hosts.get, changed)))
            self._settings_by_host = ClientChecksByHost(self._settings, sites)
            # Forget the policies for client certificates that nothing uses any more.
            used = (
                self._settings,
                *self._settings.hosts,
                *self._settings_by_host.from_sites.values(),
            )
            for params in self._policies.keys() - map(client_check_params, used):
                del self._policies[params]
            if self._settings_by_host:
                self._enable_host_policies()

    def use_secrets(self, secrets: Sequence[bytes]) -> None:
        """Encrypt and decrypt tickets with other secrets from now on; see `__init__`."""
        if self._ticket_keys is not None:
            self._ticket_keys.replace_secrets(secrets)

    @property
    def asks_for_certificates(self) -> bool:
        """Whether clients of some host may be asked for a certificate."""
        return self._has_host_policies or bool(self._default_policy.authorities)

    def client_check_of(self, host: bytes) -> ClientCheckSettings:
        """Return the options for client certificates that apply to `host`, in lower case."""
        return self._settings_by_host.find(host)

    def has_certificate_for(self, host: bytes) -> bool:
        """Return whether a certificate is chosen for `host` by its name, and not as the default."""
        name = host.decode("latin-1")
        return bool(self._best_including_sites(name, self._candidates_by_name.find(name)))

    @property
    def client_requirements(self) -> tuple[object, ...]:
        """The requirements for clients, as a value that a reload compares to detect changes."""
        host_digests = [self._policy_of(host).digest for host in self._settings.hosts]
        return self._settings.min_version, self._default_policy.digest, host_digests

    def accepts(
        self,
        proof: TlsProof | None,
        on_verified: Callable[[Verification], None] = lambda found: None,
    ) -> bool:
        """Return whether these settings admit a connected client, whose handshake gave `proof`.

        Args:
            proof: None for a client in plain text, which only earlier settings can have let in.
            on_verified: called with the `Verification` of its chain, if that decides the result.
        """
        if proof is None:
            return self._default_policy.accepts(frozenset(), b"")
        if self._settings.min_version == "1.3" and proof.version != "TLSv1.3":
            return False
        policy = self._policy_for_name(proof.server_name)
        if policy is None:
            return False
        if proof.server_name and proof.authorities and not policy.authorities:
            # Its host no longer asks for certificates, so its certificate could be mistaken for
            # one that the CAs of other hosts have verified.
            return False
        return policy.accepts(proof.authorities, proof.chain, on_verified)

    def _policy_for_name(self, server_name: bytes) -> ClientCertPolicy | None:
        """Return the client certificate policy for an SNI name; None if its files are broken."""
        try:
            return self._policy_of(self._settings_by_host.find(server_name))
        except OSError, ValueError:
            return None

    def _policy_of(self, settings: ClientCheckSettings) -> ClientCertPolicy:
        """Return the client certificate policy for `settings`, loading it on first use."""
        params = client_check_params(settings)
        if params not in self._policies:
            self._policies[params] = client_cert_policy_for(settings)
        return self._policies[params]

    def _load_policies(self, sites: Sites | None) -> None:
        """Load the configured policies for client certificates; those of sites load on demand."""
        self._settings_by_host = ClientChecksByHost(self._settings, sites or NO_SITES)
        self._policies: dict[ClientCheckParams, ClientCertPolicy] = {}
        self._default_policy = self._policy_of(self._settings)
        if self._settings.hosts and direct_openssl() is None:
            raise ValueError("`hosts` needs CPython with OpenSSL 3; give each host a listener")
        for host in self._settings.hosts:
            self._policy_of(host)

    def wrap(self, sock: socket.socket | int) -> TlsChannel:
        """Return a TLS channel over `sock`; call its `shake_hands` next."""
        return TlsChannel(self._default_context, sock, server_side=True)

    def _load_certificates(
        self,
        configured: Sequence[CertificateSettings],
        managed: Sequence[CertificateSettings],
        reusable: Mapping[tuple[bytes, ...], ListenerContext],
    ) -> tuple[_Candidates, _Candidates]:
        """Build a context for each certificate; return (the default ones, all of them).

        The default certificate is the first one without configured `names`. Others for the same
        names, such as an RSA twin of an ECDSA certificate, are defaults too. The second list is in
        order of preference: `configured` first, then `managed`, latest expiry first.

        Args:
            configured: the certificates in the configuration.
            managed: those from ACME, and self-signed ones.
            reusable: the contexts from before a reload, by the digests of their files.
        """
        pairs = [*configured, *managed]
        default_index = next(index for index, pair in enumerate(pairs) if not pair.names)
        # Handshakes begin in the default context. It is never reused, because its callbacks lead to
        # `self`.
        contexts = [
            self._build_context(pair)
            if index == default_index
            else self._reuse_or_build_context(pair, reusable)
            for index, pair in enumerate(pairs)
        ]
        candidates = list(map(_candidate, contexts, pairs))

        defaults = [
            candidate
            for pair, candidate in zip(pairs, candidates, strict=True)
            if not pair.names and candidate.names == candidates[default_index].names
        ]
        managed_by_expiry = sorted(
            candidates[len(configured) :], key=lambda candidate: -candidate.not_after
        )
        return defaults, [*candidates[: len(configured)], *managed_by_expiry]

    def _reuse_or_build_context(
        self, pair: CertificateSettings, reusable: Mapping[tuple[bytes, ...], ListenerContext]
    ) -> ListenerContext:
        """Return a context for `pair`, from `reusable` if its files are unchanged.

        Building thousands of contexts again at each reload would take seconds.
        """
        files = dict.fromkeys((pair.cert, pair.key))
        file_digests = tuple(hashlib.sha256(path.read_bytes()).digest() for path in files)
        context = reusable.get(file_digests) or self._build_context(pair)
        self._contexts[file_digests] = context
        return context

    def _install_callbacks(self, candidates: _Candidates) -> None:
        """Install the SNI callback, and inspect ClientHellos if the choice depends on them."""
        self._set_sni_callback(self._choose_certificate)
        if self._challenges or has_choice_of_keys(candidates):
            self._watch_hellos()
        if self._settings_by_host:
            self._enable_host_policies()

    def keep_server_names(self) -> None:
        """Have sessions remember their SNI name, which TLS 1.2 otherwise loses at a resumption.

        OpenSSL stores only a name that a callback has accepted, and that costs time.
        """
        # Without direct access to OpenSSL, `describe_client_tls` cannot read the name anyway.
        if self._default_context.sni_callback is None and (openssl := direct_openssl()) is not None:
            openssl.accept_server_names(self._default_context)

    def _set_sni_callback(self, callback: Callable[..., int | None]) -> None:
        silence_undecodable_server_names()
        alert = ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        # `with_owner` passes the `TlsChannel`, and `fail_closed` turns an exception into the alert.
        self._default_context.sni_callback = fail_closed(with_owner(callback), alert)

    def _enable_host_policies(self) -> None:
        """From now on, choose each handshake's client certificate policy by its SNI name."""
        if not self._has_host_policies and direct_openssl() is not None:
            self._has_host_policies = True
            self._set_sni_callback(self._on_sni_with_host_policies)
            verify_in_handshakes(self._default_context)
            self._watch_hellos()

    def _watch_hellos_for(self, sites: Iterable[Site]) -> None:
        """Inspect ClientHellos if one of `sites` may have certificates with different keys."""
        if any(len(site.certificates) > 1 for site in sites):
            self._watch_hellos()

    def _watch_hellos(self) -> None:
        """Have `_on_client_hello` called with each ClientHello, given direct access to OpenSSL."""
        if self._watches_hellos:
            return
        self._watches_hellos = True
        # The low 16 bits of OpenSSL's id are the cipher suite's number on the wire.
        self._cipher_ids = frozenset(
            cipher["id"] & 0xFFFF for cipher in self._default_context.get_ciphers()
        )
        if (openssl := direct_openssl()) is not None:
            self._default_context.callback_refs += (
                openssl.watch_client_hellos(self._default_context, self._on_client_hello),
            )

    def _on_client_hello(self, hello: ClientHelloFields) -> None:
        """Store the parts of a ClientHello that the SNI callback needs next."""
        self._is_acme_hello = bool(self._challenges) and ACME_ALPN_ENCODED in hello.protocols
        self._offer = hello.offer._replace(allowed_ciphers=self._cipher_ids)
        if self._has_host_policies:
            self._latest_hello = hello.connection, hello.server_name.lower().rstrip(b".")
            # This cannot wait for the SNI callback, which runs after the ticket is handled.
            if self._is_acme_hello:
                # Anybody may ask for a challenge, and is then exempt from the host's policy.
                prevent_resumption(hello.connection)
            elif (policy := self._policy_for_name(self._latest_hello[1])) is not None:
                policy.limit_resumption(hello.connection)

    def _on_sni_with_host_policies(
        self, channel: TlsChannel, name: str | None, context: ssl.SSLContext
    ) -> int | None:
        """Choose the certificate, and apply the client certificate policy of the SNI name.

        This is the SNI callback if hosts have their own policies. Return None to continue the
        handshake, or an alert to refuse it.
        """
        connection, server_name = self._latest_hello
        self._latest_hello = 0, b""
        if connection != OpenSsl.connection_of(channel.tls):
            # This is a second ClientHello, after a HelloRetryRequest. `_on_client_hello` has not
            # seen it, since the connection has already left the default context.
            return None
        if channel.sni_and_cas is not None:
            # This is a second ClientHello in the default context. With a different name, it could
            # resume a session of that other host.
            has_same_name = server_name == channel.sni_and_cas[0]
            return None if has_same_name else ssl.ALERT_DESCRIPTION_ILLEGAL_PARAMETER

        if (policy := self._policy_for_name(server_name)) is None:
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        self._choose_certificate(channel, name, context)
        channel.sni_and_cas = server_name, policy.authorities
        # The CA that validates an ACME challenge is not asked for a client certificate.
        if not self.is_acme_challenge(channel):
            policy.apply_to_connection(connection)
            if policy.authorities:
                verify_in_handshakes(channel.tls.context)
        return None

    def is_acme_challenge(self, channel: TlsChannel) -> bool:
        """Return whether `channel` was opened only for an ACME TLS-ALPN challenge."""
        return (
            bool(self._challenge_contexts)
            and channel.tls.context in self._challenge_contexts.values()
        )

    def _choose_certificate(
        self, channel: TlsChannel, name: str | None, context: ssl.SSLContext
    ) -> None:
        """Switch to the context of the certificate for `name`, which the client has sent by SNI."""
        if channel.tls.context is not self._default_context:
            return  # This is the client's second ClientHello, and its certificate stays.
        if self._is_acme_hello:
            challenge_context = self._challenge_context((name or "").lower())
            if challenge_context is not None:
                channel.tls.context = challenge_context
            return

        candidates = (
            self._candidates_by_name.find(name) if name else self._candidates_without_sni(channel)
        )
        candidates = self._best_including_sites((name or "").lower().removesuffix("."), candidates)
        chosen = choose(candidates or self._default_candidates, self._offer, self._wall_clock())
        if chosen.context is not context:
            channel.tls.context = chosen.context

    def _best_including_sites(
        self, name: str, listener_matches: _Candidates | None
    ) -> _Candidates | None:
        """Return the best certificates for the SNI name `name`, also considering those of sites.

        `listener_matches` are the listener's own certificates that match the name, if any. An exact
        name is preferred to a wildcard; for equal names, the listener's certificates are preferred
        to a site's.
        """
        if self._sites is None:
            return listener_matches
        now = self._wall_clock()
        for host in (name, f"*.{name.partition('.')[2]}") if name else ():
            if listener_matches and host in listener_matches[0].names:
                return listener_matches
            if (candidate := self._sites.find(host, name, now, self._offer)) is not None:
                return [candidate]

        # Next try the broader hosts of sites: `**` stands for any number of labels.
        for host in () if listener_matches else (*deep_wildcards(name), "**"):
            if (candidate := self._sites.find(host, name, now, self._offer)) is not None:
                return [candidate]

        # The sites' default certificate takes the place of the listener's self-signed one.
        if (
            not listener_matches
            and self._lacks_default
            and (candidate := self._sites.default) is not None
        ):
            return [candidate]
        return listener_matches

    def _load_site_certificate(self, path: Path) -> Candidate[ListenerContext]:
        """Load a site's certificate and key from the file at `path`, and build its context."""
        context = _empty_context()
        context.chain = read_site_certificate(path, context)
        pair = CertificateSettings.model_construct(cert=path, key=path)
        return _candidate(self._apply_settings(context), pair)

    def _candidates_without_sni(self, channel: TlsChannel) -> _Candidates | None:
        """Return the certificates for a client that connects by IP address, and so sends no SNI.

        The socket's local address is tried first. Behind NAT that is not the address in the
        certificate, so the IP addresses in the ACME settings are tried next.
        """
        acme = self._settings.acme
        acme_ips = [] if acme is None else [host for host in acme.hosts if as_ip(host) is not None]
        addresses = [address_of(channel).host, *acme_ips]
        return next(filter(None, map(self._candidates_by_name.find, addresses)), None)

    def _challenge_context(self, name: str) -> ssl.SSLContext | None:
        """Return the context that answers the pending ACME challenge for `name`, or None."""
        if name not in self._challenge_contexts and name in self._challenges:
            with as_file(proof(*self._challenges[name])) as path:
                context = _context_with_certificate(
                    CertificateSettings.model_construct(cert=path, key=path)
                )
            context.set_alpn_protocols([ACME_ALPN_PROTOCOL])
            self._challenge_contexts[name] = context
        return self._challenge_contexts.get(name)

    def _build_context(self, pair: CertificateSettings) -> ListenerContext:
        """Return a new context with the certificate `pair` and the listener's settings."""
        return self._apply_settings(_context_with_certificate(pair))

    def _apply_settings(self, context: ListenerContext) -> ListenerContext:
        """Apply the listener's settings to a context that has its certificate."""
        params = allowed_params(self._settings.min_version, is_server=True)
        context.minimum_version = params.versions[0]
        if self._protocols:
            _set_alpn(context, self._protocols, self._c_callbacks)

        self._default_policy.apply_to_context(context)
        context.authorities = self._default_policy.authorities
        if (openssl := direct_openssl()) is not None:
            # Sessions are resumed only by tickets, which `resumption` can switch off.
            openssl.disable_session_cache(context)
            if context.authorities:
                verify_in_handshakes(context)
            else:
                openssl.send_chain_as_loaded(context)  # It has no CAs to complete the chain from.

        context.num_tickets = TICKETS_PER_HANDSHAKE
        # Issue no tickets if resumption is off. Nor with client certificates if OpenSSL cannot be
        # called directly: a resumed session could then outlive its chain.
        if self._ticket_keys is None or (context.authorities and openssl is None):
            context.num_tickets = 0
            context.options |= ssl.OP_NO_TICKET
        elif self._shares_tickets:
            _share_tickets(context, self._ticket_keys, self._now, self._c_callbacks)
        return context


def _candidate(context: ListenerContext, pair: CertificateSettings) -> Candidate[ListenerContext]:
    """Return `context` with the properties of its certificate by which it is chosen."""
    leaf = context.chain[0]
    served_names = loading.served_names(leaf)
    return Candidate(
        context,
        names=frozenset(map(str.lower, pair.names or served_names or loading.common_names(leaf))),
        key_type=loading.key_type_of(leaf),
        not_before=leaf.not_valid_before_utc.timestamp(),
        not_after=loading.usable_until(context.chain).timestamp(),
        # Most clients would refuse such a certificate; `is_made_here` is meshlb's self-signed one.
        is_last_resort=not served_names or not loading.is_for_servers(leaf) or is_made_here(leaf),
    )


def _acme_pairs(
    settings: TlsSettings, issued: IssuedCertificates, files: ExitStack
) -> list[CertificateSettings]:
    """Return the cluster's ACME certificates, and a self-signed one for the hosts that lack one.

    They are files in memory, which can be used until `files` is closed.
    """
    acme = settings.acme
    if acme is None:
        return []
    # `ident` is a hash of the CA and the names in these ACME settings.
    pairs = [*issued.pairs.get(acme.ident, ())]
    paths = [files.enter_context(as_file(pair)) for pair in pairs]
    covered_names = {name for path in paths for name in served_names(read_certificates(path)[0])}
    if uncovered_hosts := [host for host in acme.hosts if host not in covered_names]:
        pairs.append(self_signed(uncovered_hosts))
        paths.append(files.enter_context(as_file(pairs[-1])))
    return [
        CertificateSettings.model_construct(cert=path, key=path, names=pair.names)
        for pair, path in zip(pairs, paths, strict=True)
    ]


def _self_signed_pair(files: ExitStack) -> CertificateSettings:
    """Return the self-signed default for a listener that has no default certificate.

    It is a file in memory, which can be used until `files` is closed.
    """
    path = files.enter_context(as_file(placeholder()))
    return CertificateSettings.model_construct(cert=path, key=path)


def _pending_challenges(issued: IssuedCertificates) -> dict[str, tuple[str, bytes]]:
    """Map the SNI name of each TLS-ALPN challenge to (host, digest); see RFC 8737 and RFC 8738.

    The challenges of all listeners are included, because a CA connects to port 443 even for the
    names of other listeners.
    """
    challenges = {}
    for host, answers in issued.answers.items():
        digests = [answer.digest for answer in answers if answer.digest]
        if digests:
            ip = as_ip(host)
            # For an IP address, the CA sends its reverse DNS name by SNI.
            challenges[host if ip is None else ip.reverse_pointer] = host, digests[-1]
    return challenges


def _context_with_certificate(pair: CertificateSettings) -> ListenerContext:
    """Return a context with the certificate `pair`, but without the listener's settings."""
    context = _empty_context()
    context.chain = load_certificate(context, pair.cert, pair.key)
    return context


def _empty_context() -> ListenerContext:
    """Return a context with the options that all listeners share, and no certificate yet."""
    context = restricted(ListenerContext(ssl.PROTOCOL_TLS_SERVER))
    # All allowed ciphers are secure, so let the client choose: it knows which one is fast on its
    # processor.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    context.options |= ssl.OP_NO_RENEGOTIATION
    # Many clients send a FIN without close_notify, and requests state their own length. Without
    # this option OpenSSL would write nothing more, though the client may wait for its response.
    context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 1.1.1 needs none.
    return context


def _set_alpn(
    context: ListenerContext, protocols: Sequence[str], c_callbacks: NativeTlsCallbacks | None
) -> None:
    """Make `context` negotiate `protocols`; if possible, refuse clients that offer only others."""
    context.set_alpn_protocols(protocols)
    openssl = direct_openssl()
    if openssl is not None:
        context.callback_refs += (
            openssl.require_alpn(context, tuple(map(str.encode, protocols)), c_callbacks),
        )


def _share_tickets(
    context: ListenerContext,
    keys: TicketKeys,
    now: Callable[[], float],
    c_callbacks: NativeTlsCallbacks | None,
) -> None:
    openssl = direct_openssl()
    assert openssl is not None
    context.callback_refs += (openssl.share_tickets(context, keys, now, c_callbacks),)


@functools.cache
def _can_share_tickets(pair: CertificateSettings, c_callbacks: NativeTlsCallbacks | None) -> bool:
    """Return whether a session can be resumed in another context with the same ticket keys.

    This is a self-test with handshakes in memory, for which any certificate `pair` will do.
    """
    if direct_openssl() is None:
        return False
    contexts = []
    for _ in range(2):
        contexts.append(context := _context_with_certificate(pair))
        _share_tickets(context, TicketKeys((b"trial",), purpose=b"trial"), lambda: 0.0, c_callbacks)
    works = can_resume_across(*contexts)
    if not works:
        log.warning(
            "self-test of shared TLS session tickets failed: sessions resume only where they began"
        )
    return works
