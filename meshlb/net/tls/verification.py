"""Verifies the certificates of a peer with OpenSSL, and says how long the result holds.

Handshakes and later rechecks of connected peers share this code (RFC 5280 6.1 and 6.3).
Certificates, CRLs and other arguments of type `int` are OpenSSL's pointers; a `store_ctx` is an
`X509_STORE_CTX`, the state of one verification. Times are seconds of the wall clock, which OpenSSL
reads too.

OpenSSL alone would admit some revoked peers. It looks at one CRL for each certificate, even if that
is only a delta CRL. And without a root it stops at the first trusted CA, even if another trusted
one has revoked it. So this module searches every CRL of every CA above the peer.
"""

import calendar
import ctypes
import math
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_long, c_ulong, c_void_p
from itertools import pairwise
from typing import Final, NamedTuple

from meshlb.core.protocols.tls.client_identity import has_readable_names
from meshlb.net.tls.openssl import OpenSsl, fail_closed

# Error codes (`X509_V_ERR_*`) and flags (`X509_V_FLAG_*`) from <openssl/x509_vfy.h>.
_UNSPECIFIED, _NO_CRL, _CRL_EXPIRED, _REVOKED = 1, 3, 12, 23
_UNREADABLE_NAME: Final = 53
_CRL_ERRORS: Final = frozenset((_NO_CRL, 5, 8, 11, _CRL_EXPIRED, 15, 16, 33, 35, 36, 44, 54))
"""The errors for a CRL that is missing, out of date, or cannot be verified."""
_NOT_YET_VALID: Final = frozenset((9, 11))  # CERT_NOT_YET_VALID and CRL_NOT_YET_VALID
_CRL_CHECK_CHAIN: Final = int(ssl.VERIFY_CRL_CHECK_CHAIN)
_CRL_CHECK: Final = int(ssl.VERIFY_CRL_CHECK_LEAF)
_IGNORE_DATES: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME

_DELTA_EXTENSION, _REASON_EXTENSION, _SCOPE_EXTENSION = 140, 141, 770
"""`NID_delta_crl`, `NID_crl_reason` and `NID_issuing_distribution_point`."""
_ON_HOLD: Final = b"\x0a\x01\x06"
"""The reason `certificateHold` in DER."""
_CRL_ENTRY_REVOKED, _CRL_ENTRY_REMOVED = 1, 2
"""The results of X509_CRL_get0_by_cert(3): revoked, or listed with the reason `removeFromCRL`."""

_ErrorCallback = ctypes.CFUNCTYPE(c_int, c_int, c_void_p)
_CalendarTime = c_int * 16
"""A buffer that is large enough for a `struct tm`."""


class Verification(NamedTuple):
    """The result of verifying one certificate chain."""

    error: int
    """OpenSSL's number for the reason of a refusal; 0 if the chain is trusted."""
    valid_until: float = 0.0
    """The Unix time at which the first certificate or CRL expires, which may change the result; 0
    for a refusal.
    """
    reason: str = ""
    """The `error` in words."""


class Verifier:
    """Verifies certificate chains, through ctypes bindings for OpenSSL."""

    def __init__(self, openssl: OpenSsl) -> None:
        function = openssl.function
        pointer = c_void_p
        self._store_of = function("SSL_CTX_get_cert_store", pointer, pointer)
        self._depth_of = function("SSL_CTX_get_verify_depth", c_int, pointer)
        self._encode = function("i2d_X509", c_int, pointer, POINTER(pointer))
        self._decode = function("d2i_X509", pointer, pointer, POINTER(pointer), c_long)
        self._free_certificate = function("X509_free", None, pointer)
        self._not_after = function("X509_get0_notAfter", pointer, pointer)
        self._issuer_name = function("X509_get_issuer_name", pointer, pointer)
        self._read_time = function("ASN1_TIME_to_tm", c_int, pointer, pointer)
        self._new_stack = function("OPENSSL_sk_new_null", pointer)
        self._free_stack = function("OPENSSL_sk_free", None, pointer)
        self._push = function("OPENSSL_sk_push", c_int, pointer, pointer)
        self._stack_length = function("OPENSSL_sk_num", c_int, pointer)
        self._stack_item = function("OPENSSL_sk_value", pointer, pointer, c_int)
        self._new_store_ctx = function("X509_STORE_CTX_new", pointer)
        self._free_store_ctx = function("X509_STORE_CTX_free", None, pointer)
        self._init_store_ctx = function("X509_STORE_CTX_init", c_int, *[pointer] * 4)
        self._set_purpose = function("X509_STORE_CTX_set_default", c_int, pointer, c_char_p)
        self._set_flags = function("X509_STORE_CTX_set_flags", None, pointer, c_ulong)
        self._set_depth = function("X509_STORE_CTX_set_depth", None, pointer, c_int)
        self._parameters_of = function("X509_STORE_CTX_get0_param", pointer, pointer)
        self._flags_of = function("X509_VERIFY_PARAM_get_flags", c_ulong, pointer)
        self._chain_of = function("X509_STORE_CTX_get0_chain", pointer, pointer)
        self._error_of = function("X509_STORE_CTX_get_error", c_int, pointer)
        self._set_error = function("X509_STORE_CTX_set_error", None, pointer, c_int)
        self._find_crls = function("X509_STORE_CTX_get1_crls", pointer, pointer, pointer)
        self._free_crl = function("X509_CRL_free", None, pointer)
        self._next_update = function("X509_CRL_get0_nextUpdate", pointer, pointer)
        self._find_entry = function("X509_CRL_get0_by_cert", c_int, pointer, pointer, pointer)
        self._find_extension = function("X509_CRL_get_ext_by_NID", c_int, pointer, c_int, c_int)
        self._extension = function("X509_CRL_get_ext", pointer, pointer, c_int)
        self._last_update = function("X509_CRL_get0_lastUpdate", pointer, pointer)
        self._find_entry_extension = function(
            "X509_REVOKED_get_ext_by_NID", c_int, pointer, c_int, c_int
        )
        self._entry_extension = function("X509_REVOKED_get_ext", pointer, pointer, c_int)
        self._value_of = function("X509_EXTENSION_get_data", pointer, pointer)
        self._start_of = function("ASN1_STRING_get0_data", pointer, pointer)
        self._size_of = function("ASN1_STRING_length", c_int, pointer)
        self._verify_crl = function("X509_CRL_verify", c_int, pointer, pointer)
        self._key_of = function("X509_get0_pubkey", pointer, pointer)
        self._find_issuer = function("X509_STORE_CTX_get1_issuer", c_int, *[pointer] * 3)
        self._error_depth = function("X509_STORE_CTX_get_error_depth", c_int, pointer)
        self._set_verify_callback = function(
            "X509_STORE_CTX_set_verify_cb", None, pointer, _ErrorCallback
        )
        self._on_handshake_error = _ErrorCallback(fail_closed(self._tolerate_in_handshake, 0))
        self._on_recheck_error = _ErrorCallback(fail_closed(self._tolerate_in_recheck, 0))
        self._error_text = function("X509_verify_cert_error_string", c_char_p, c_long)
        self._verify = function("X509_verify_cert", c_int, pointer)
        self._clear_errors = function("ERR_clear_error", None)

    def stack_items(self, stack: int) -> list[int]:
        """Return the pointers in an OpenSSL stack (its list type), which may be null."""
        return [self._stack_item(stack, index) for index in range(self._stack_length(stack))]

    def path_of(self, store_ctx: int) -> list[int]:
        """Return the certificates from the peer's own to a trusted one, after `verify`."""
        return self.stack_items(self._chain_of(store_ctx))

    def der_of(self, certificate: int) -> bytes:
        """Return a certificate in DER."""
        encoded = ctypes.create_string_buffer(self._encode(certificate, None))
        self._encode(certificate, byref(c_void_p(ctypes.addressof(encoded))))
        return encoded.raw

    def verify_again(
        self, chain: bytes, context: ssl.SSLContext, *, ignores_dates: bool
    ) -> Verification:
        """Verify the chain of a connected peer with the CAs and CRLs of `context`.

        `chain` is the peer's certificate and then its intermediates, as concatenated DER.
        """
        with ExitStack() as cleanup:
            cleanup.callback(self._clear_errors)
            presented = self._new_stack()
            store_ctx = self._new_store_ctx()
            cleanup.callback(self._free_stack, presented)
            cleanup.callback(self._free_store_ctx, store_ctx)

            # Decode the certificates one by one. The decoder advances `cursor` past each of them.
            encoded = ctypes.create_string_buffer(chain, len(chain))
            cursor = c_void_p(ctypes.addressof(encoded))
            end = ctypes.addressof(encoded) + len(chain)
            while (remaining_bytes := end - (cursor.value or end)) > 0:
                if not (certificate := self._decode(None, byref(cursor), remaining_bytes)):
                    return Verification(_UNSPECIFIED)
                cleanup.callback(self._free_certificate, certificate)
                self._push(presented, certificate)

            # Set the verification up as a handshake with `context` would.
            store = self._store_of(OpenSsl.context_of(context))
            if not (
                chain
                and store_ctx
                and self._init_store_ctx(
                    store_ctx, store, self._stack_item(presented, 0), presented
                )
            ):
                return Verification(_UNSPECIFIED)
            self._set_purpose(store_ctx, b"ssl_client")
            date_flag = _IGNORE_DATES if ignores_dates else 0
            self._set_flags(store_ctx, int(context.verify_flags) | date_flag)
            depth = self._depth_of(OpenSsl.context_of(context))
            if depth >= 0:  # A context without a limit reports -1.
                self._set_depth(store_ctx, depth)
            return self.verify(store_ctx, is_connected=True)

    def verify(self, store_ctx: int, *, is_connected: bool = False) -> Verification:
        """Run the verification that is set up in `store_ctx`, and store its error code there.

        Args:
            is_connected: whether this rechecks a peer after its handshake. A certificate or CRL
                that is not yet valid is then tolerated.
        """
        verification = self._run_checks(store_ctx, is_connected)
        self._set_error(store_ctx, verification.error)
        self._clear_errors()
        if verification.error:
            return verification._replace(reason=self._error_text(verification.error).decode())
        return verification

    def _run_checks(self, store_ctx: int, is_connected: bool) -> Verification:
        """Run OpenSSL's verification, and then the checks of names and CRLs that it lacks."""
        now = time.time()
        flags = self._flags_of(self._parameters_of(store_ctx))
        if flags & _CRL_CHECK:
            # Have the CAs in the chain checked against the CRLs too.
            self._set_flags(store_ctx, _CRL_CHECK_CHAIN)
            self._set_verify_callback(store_ctx, self._on_handshake_error)
        if is_connected:
            self._set_verify_callback(store_ctx, self._on_recheck_error)
        if self._verify(store_ctx) != 1:
            return Verification(self._error_of(store_ctx) or _UNSPECIFIED)

        chain = self.path_of(store_ctx)
        # Routes match on the names in a client's certificate, so these have to be readable.
        if not has_readable_names(self.der_of(chain[0])):
            return Verification(_UNREADABLE_NAME)

        expiries = [self._unix_time(self._not_after(cert)) for cert in chain]
        if flags & _CRL_CHECK:
            path = self._with_trusted_issuers(store_ctx, chain)
            for depth, (certificate, issuer) in enumerate(pairwise(path)):
                crls = self._crls_for(store_ctx, certificate)
                if self._is_revoked(certificate, issuer, crls):
                    return Verification(_REVOKED)
                complete_crls = [crl for crl in crls if not self._is_delta(crl)]
                crl_expiries = [*self._crl_expiries(complete_crls, now)]
                # OpenSSL is content with a delta CRL, which is not enough without a current
                # complete one. Only the trust anchor and the CAs above it need no CRL.
                has_delta_crl = complete_crls != crls
                if has_delta_crl and not crl_expiries and depth < len(chain) - 1:
                    return Verification(_CRL_EXPIRED if complete_crls else _NO_CRL)
                expiries += crl_expiries
        return Verification(0, min(expiries))

    def _tolerate_in_handshake(self, preverify_ok: int, store_ctx: int) -> int:
        """Ignore CRL errors for the trust anchor, which is not part of the path (RFC 5280 6.1).

        This is OpenSSL's verify callback: a true result lets the verification continue.
        """
        if preverify_ok:
            return 1
        is_trust_anchor = (
            0 < self._error_depth(store_ctx) == self._stack_length(self._chain_of(store_ctx)) - 1
        )
        return bool(is_trust_anchor and self._error_of(store_ctx) in _CRL_ERRORS)

    def _tolerate_in_recheck(self, preverify_ok: int, store_ctx: int) -> int:
        """Ignore the same errors as `_tolerate_in_handshake`, and also "not yet valid".

        This is the callback for rechecks: a clock that is behind must not disconnect peers.
        """
        return (
            self._tolerate_in_handshake(preverify_ok, store_ctx)
            or self._error_of(store_ctx) in _NOT_YET_VALID
        )

    def _with_trusted_issuers(self, store_ctx: int, chain: list[int]) -> list[int]:
        """Return `chain`, continued with the trusted CAs above its last certificate.

        One more item follows, so that each certificate has its issuer next to it: a self-signed
        root once more, or 0 if the last issuer is not known.
        """
        path = list(chain)
        issuer = c_void_p()
        while self._find_issuer(byref(issuer), store_ctx, path[-1]) == 1:
            self._free_certificate(issuer)  # The store still holds a reference.
            if not issuer.value or issuer.value in path:
                return [*path, issuer.value or 0]
            path.append(issuer.value)
        return [*path, 0]

    def _is_revoked(self, certificate: int, issuer: int, crls: list[int]) -> bool:
        """Return whether one of the issuer's CRLs lists `certificate`, unless as a lifted hold."""
        entry = c_void_p()
        for crl in crls:
            is_listed = self._find_entry(crl, byref(entry), certificate) == _CRL_ENTRY_REVOKED
            if is_listed and self._is_signed_by(crl, issuer):
                reason_index = self._find_entry_extension(entry, _REASON_EXTENSION, -1)
                # Any revocation is final, except for `certificateHold`, which a later CRL may lift.
                is_final = (
                    self._extension_value(self._entry_extension(entry, reason_index)) != _ON_HOLD
                )
                if is_final or not any(
                    self._lifts_hold(other, crl, certificate) and self._is_signed_by(other, issuer)
                    for other in crls
                ):
                    return True
        return False

    def _lifts_hold(self, later_crl: int, holding_crl: int, certificate: int) -> bool:
        """Return whether `later_crl` lifts the hold that `holding_crl` has put on `certificate`.

        See RFC 5280 6.3.3, steps i to k.
        """
        held_at, lifted_at = (
            self._unix_time(self._last_update(crl)) for crl in (holding_crl, later_crl)
        )
        if not held_at < lifted_at <= time.time() or self._crl_scope(later_crl) != self._crl_scope(
            holding_crl
        ):
            return False
        status = self._find_entry(later_crl, None, certificate)
        # A delta CRL lifts a hold explicitly; a complete one does so by not listing it as revoked.
        return bool(
            status == _CRL_ENTRY_REMOVED
            if self._is_delta(later_crl)
            else status != _CRL_ENTRY_REVOKED
        )

    def _crl_scope(self, crl: int) -> bytes:
        """Return a CRL's issuing distribution point, which says which certificates it covers."""
        index = self._find_extension(crl, _SCOPE_EXTENSION, -1)
        return self._extension_value(self._extension(crl, index))

    def _extension_value(self, extension: int | None) -> bytes:
        """Return the DER value of an X.509 extension; empty if `extension` is null."""
        if not extension:
            return b""
        value = self._value_of(extension)
        return ctypes.string_at(self._start_of(value), self._size_of(value))

    def _is_signed_by(self, crl: int, issuer: int) -> bool:
        """Return whether `issuer` has signed a CRL; True if the issuer is not known (0)."""
        return not issuer or self._verify_crl(crl, self._key_of(issuer)) == 1

    def _is_delta(self, crl: int) -> bool:
        return bool(self._find_extension(crl, _DELTA_EXTENSION, -1) >= 0)

    def _crls_for(self, store_ctx: int, certificate: int) -> list[int]:
        """Return the store's CRLs that have the name of the issuer of `certificate`."""
        stack = self._find_crls(store_ctx, self._issuer_name(certificate))
        crls = self.stack_items(stack)
        # Drop our references. The pointers stay valid, because the store holds its own.
        for crl in crls:
            self._free_crl(crl)
        self._free_stack(stack)
        return crls

    def _crl_expiries(self, crls: Iterable[int], now: float) -> Iterator[float]:
        """Yield the expiry of each CRL, except for those that had already expired at `now`."""
        for crl in crls:
            next_update = self._unix_time(self._next_update(crl))
            if next_update > now - 2:  # OpenSSL counts whole seconds, on a coarser clock.
                yield next_update

    def _unix_time(self, asn1_time: int | None) -> float:
        """Convert an `ASN1_TIME` to Unix time; infinity if it is missing, 0 if unreadable."""
        if not asn1_time:
            return math.inf
        parts = _CalendarTime()
        if self._read_time(asn1_time, parts) != 1:
            return 0.0
        second, minute, hour, day, month, year = parts[:6]
        return calendar.timegm((year + 1900, month + 1, day, hour, minute, second))
