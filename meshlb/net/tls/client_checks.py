"""Applies a listener's policy for client certificates (mutual TLS): CAs, CRLs and depth.

The policy may differ by server name: admin.example may require a certificate while www.example does
not. So it can be set on a whole context (`apply_to_context`) or on one connection
(`apply_to_connection`).
"""

__lazy_modules__ = ["cryptography.x509.oid", "meshlb.config.certificates.loading"]

import functools
import hashlib
import os
import ssl
import time
import weakref
from collections.abc import Callable
from ctypes import c_char_p, c_int, c_long, c_uint, c_ulong, c_void_p
from pathlib import Path
from typing import Final

from cryptography.x509.oid import ExtensionOID

from meshlb.bounded import keep_newest
from meshlb.config.certificates.loading import Authorities, read_crls
from meshlb.config.schema.tls import VERIFY_DEPTH_MAX, ClientCheckSettings
from meshlb.net.tls import ssl_internals
from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.client_chains import SESSION_FORMAT, verify_again
from meshlb.net.tls.openssl import OpenSsl
from meshlb.net.tls.verification import Verification

AUTHORITY_NAMES_BYTES_MAX: Final = 30_000
"""The size limit of the CA names in a CertificateRequest; beyond it no names are sent.

Java refuses a handshake message of more than 32 KiB. The names of all public CAs take half of that.
"""

CACHED_VERIFICATIONS_MAX: Final = 65_536
"""The most cached verification results for the chains of connected clients.

Beyond that the oldest one is forgotten, and verified again at the next check.
"""

_SET_VERIFY_STORE: Final = 106  # SSL_CTRL_SET_VERIFY_CERT_STORE
_VERIFY_MODES: Final = {ssl.CERT_NONE: 0, ssl.CERT_OPTIONAL: 1, ssl.CERT_REQUIRED: 3}
"""OpenSSL's `SSL_VERIFY_*` flags for each of Python's modes."""
_ALL_FLAGS: Final = 0xFFFFFFFF


def _digest_of(settings: ClientCheckSettings) -> bytes:
    """Return a digest of the files and options that decide which clients are admitted.

    Session tickets are bound to it, because nothing is verified when a session is resumed.
    """
    files = (path for path in (settings.client_ca, settings.client_crl) if path is not None)
    options = b"optional" if settings.client_verify == "optional" else b""
    if settings.client_verify_depth < VERIFY_DEPTH_MAX:
        options += b"depth %d" % settings.client_verify_depth
    if settings.client_ca is not None:
        # Releases that store other data in a session must not resume each other's sessions.
        options += SESSION_FORMAT
    contents = b"".join(hashlib.sha256(path.read_bytes()).digest() for path in files)
    return hashlib.sha256(contents + options).digest()


def _require_simple_crls(path: Path, *, has_root: bool) -> None:
    """Raise `ValueError` if OpenSSL's own check of the CRLs in `path` could miss a revocation.

    This is for a Python that cannot use the module `verification`, which closes these gaps.

    Args:
        has_root: whether the trusted CAs include a root certificate.
    """
    if not has_root:
        raise ValueError("this Python needs the root in `client_ca` to use `client_crl`")
    crls = read_crls(path)
    extensions = {extension.oid for crl in crls for extension in crl.extensions}
    issuers = {crl.issuer for crl in crls}
    # OpenSSL reads only one CRL for each certificate, even if that is a delta CRL.
    if len(issuers) < len(crls) or ExtensionOID.DELTA_CRL_INDICATOR in extensions:
        raise ValueError(
            f"{path}: this Python reads only one list of each CA; keep the latest complete one"
        )


_policies_in_use: weakref.WeakValueDictionary[bytes, ClientCertPolicy] = (
    weakref.WeakValueDictionary()
)
"""The policies that some listener still uses, by their digest."""


def client_cert_policy_for(settings: ClientCheckSettings) -> ClientCertPolicy:
    """Return the policy for `settings`, reusing an equal one that is still in use."""
    policy = _policies_in_use.get(_digest_of(settings)) or ClientCertPolicy(settings)
    _policies_in_use[policy.digest] = policy
    return policy


class ClientCertPolicy:
    """One policy for client certificates: which CAs, CRLs and chain depth are accepted.

    Attributes:
        digest: a hash of the files and options.
        authorities: the digests of the trusted CA certificates; empty if clients are not asked
            for a certificate.
    """

    def __init__(self, settings: ClientCheckSettings) -> None:
        """Read the files; raise `OSError` or `ValueError` if one of them cannot be used."""
        self.digest = _digest_of(settings)
        self._is_optional = settings.client_verify == "optional"
        self._session_scope = self.digest
        """OpenSSL's session id context for the hosts with this policy."""
        if settings.client_ca is not None and not self._is_optional:
            # Tickets with the bare digest may be of clients that have presented no certificate.
            self._session_scope = hashlib.sha256(b"required" + self.digest).digest()
        self._has_crls = settings.client_crl is not None
        self._depth = settings.client_verify_depth
        self._limits_depth = self._depth < VERIFY_DEPTH_MAX
        if self._limits_depth and direct_openssl() is None:
            raise ValueError("`client_verify_depth` needs CPython with OpenSSL 3; remove it")

        self._trusted_cas = None
        self._verified: dict[bytes, Verification] = {}
        """Cached results of verifications, by the digest of the client's chain."""
        self.authorities: frozenset[bytes] = frozenset()
        if settings.client_ca is not None:
            self._trusted_cas = Authorities(settings.client_ca, revoked=settings.client_crl)
            self.authorities = self._trusted_cas.digests
            if settings.client_crl is not None and ssl_internals.missing_private_names():
                _require_simple_crls(settings.client_crl, has_root=self._trusted_cas.has_root)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        """A template that holds the CAs and CRLs for other contexts, and for rechecks."""
        if self._trusted_cas is not None:
            self._trusted_cas.load(self._context)
            self._ask_for_certificates(self._context, self._trusted_cas.names)

    def apply_to_context(self, context: ssl.SSLContext) -> None:
        """Apply this policy to all clients of `context`."""
        if self._trusted_cas is None:
            return
        # `direct_openssl` is None if this Python does not let `ctypes` call OpenSSL.
        if direct_openssl() is None:
            self._trusted_cas.load(context)
        else:  # A large revocation list takes tens of megabytes, so all contexts share it.
            _library().share_store(context, self._context)
        self._ask_for_certificates(context, self._trusted_cas.names)

    def _ask_for_certificates(self, context: ssl.SSLContext, names: list[bytes]) -> None:
        """Make `context` request client certificates; `names` are the CAs' subjects in DER."""
        context.verify_mode = ssl.CERT_OPTIONAL if self._is_optional else ssl.CERT_REQUIRED
        if self._limits_depth:
            _library().set_context_depth(OpenSsl.context_of(context), self._depth)
        # Clients with several certificates choose one by these names (RFC 8446 4.2.4). Each name is
        # sent with a length of 2 bytes.
        openssl = direct_openssl()
        if (
            openssl is not None
            and sum(len(name) + 2 for name in names) <= AUTHORITY_NAMES_BYTES_MAX
        ):
            openssl.set_client_ca_names(context, names)

    def accepts(
        self,
        authorities: frozenset[bytes],
        chain: bytes,
        on_verified: Callable[[Verification], None] = lambda found: None,
    ) -> bool:
        """Return whether this policy admits a client that is already connected.

        Args:
            authorities: the digests of the CAs that the client was verified with in its handshake;
                empty if it has presented no certificate.
            chain: the client's certificates as concatenated DER; empty if they are unknown.
            on_verified: called with the `Verification` of the chain, if that decides the result.
        """
        if not (authorities and self.authorities):
            # The client has no certificate, or this policy asks for none.
            return self._is_optional or not self.authorities

        needs_chain = self._has_crls or self._limits_depth
        is_trusted_without_chain = authorities <= self.authorities and not needs_chain
        verification = self._verify(chain)
        if verification is None:  # The chain is unknown, so only the CAs can be compared.
            return is_trusted_without_chain
        on_verified(verification)
        return not verification.error

    def _verify(self, chain: bytes) -> Verification | None:
        """Verify `chain`, or reuse a result that still holds; None if the chain is unknown."""
        digest = hashlib.sha256(chain).digest()
        verification = self._verified.get(digest)
        if verification is None or verification.valid_until <= time.time():
            verification = verify_again(chain, self._context)
            if verification is not None:
                keep_newest(self._verified, digest, verification, CACHED_VERIFICATIONS_MAX)
        return verification

    def limit_resumption(self, connection: int) -> None:
        """Let `connection`, an `SSL` pointer, resume only sessions begun under this policy."""
        _library().set_session_id_context(connection, self._session_scope, len(self._session_scope))

    def apply_to_connection(self, connection: int) -> None:
        """Apply this policy to one `SSL` pointer, whose context must not change afterwards."""
        _library().copy_verify_settings(connection, self._context)


def prevent_resumption(connection: int) -> None:
    """Let `connection`, an `SSL` pointer, neither resume a session nor begin a resumable one."""
    unique_scope = os.urandom(16)
    _library().set_session_id_context(connection, unique_scope, len(unique_scope))


@functools.cache
def _library() -> _PolicyLibrary:
    openssl = direct_openssl()
    assert openssl is not None
    return _PolicyLibrary(openssl)


class _PolicyLibrary:
    """The ctypes bindings for the parts of a policy that Python's `ssl` cannot set."""

    def __init__(self, openssl: OpenSsl) -> None:
        function = openssl.function
        pointer = c_void_p
        self.set_session_id_context = function(
            "SSL_set_session_id_context", c_int, pointer, c_char_p, c_uint
        )
        self.set_context_depth = function("SSL_CTX_set_verify_depth", None, pointer, c_int)
        self._depth_of = function("SSL_CTX_get_verify_depth", c_int, pointer)
        self._set_depth = function("SSL_set_verify_depth", None, pointer, c_int)
        self._control = function("SSL_ctrl", c_long, pointer, c_int, c_long, pointer)
        self._store_of = function("SSL_CTX_get_cert_store", pointer, pointer)
        self._set_store = function("SSL_CTX_set1_cert_store", None, pointer, pointer)
        self._set_mode = function("SSL_set_verify", None, pointer, c_int, pointer)
        self._parameters_of = function("SSL_get0_param", pointer, pointer)
        self._clear_flags = function("X509_VERIFY_PARAM_clear_flags", c_int, pointer, c_ulong)
        self._set_flags = function("X509_VERIFY_PARAM_set_flags", c_int, pointer, c_ulong)
        self._names_of = function("SSL_CTX_get_client_CA_list", pointer, pointer)
        self._copy_names = function("SSL_dup_CA_list", pointer, pointer)
        self._set_names = function("SSL_set_client_CA_list", None, pointer, pointer)

    def share_store(self, context: ssl.SSLContext, source: ssl.SSLContext) -> None:
        """Make `context` use the CAs and revocation lists that `source` has loaded."""
        self._set_store(OpenSsl.context_of(context), self._store_of(OpenSsl.context_of(source)))
        context.verify_flags = source.verify_flags

    def copy_verify_settings(self, connection: int, context: ssl.SSLContext) -> None:
        """Make `connection` verify its client as `context` would."""
        source = OpenSsl.context_of(context)
        parameters = self._parameters_of(connection)
        self._set_mode(connection, _VERIFY_MODES[context.verify_mode], None)
        self._set_depth(connection, self._depth_of(source))
        # The 1 makes OpenSSL take its own reference to the store.
        self._control(connection, _SET_VERIFY_STORE, 1, self._store_of(source))
        self._clear_flags(parameters, _ALL_FLAGS)
        self._set_flags(parameters, int(context.verify_flags))
        self._set_names(connection, self._copy_names(self._names_of(source)))
