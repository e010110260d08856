"""Verifies the certificates of a peer with OpenSSL, and says how long the result holds.

Handshakes and later checks of connected peers share this code (RFC 5280 6.1 and 6.3). A *list* is a
certificate revocation list (CRL). Arguments of type `int` are pointers of OpenSSL, and a `check` is
an `X509_STORE_CTX`. Times are seconds of the wall clock, which OpenSSL reads too.

OpenSSL alone would admit some revoked peers. It looks at one list for each certificate, even if
that is only a delta list. And without a root it stops at the first trusted CA, even if another
trusted one has revoked it. So every list is searched here for every CA above the peer.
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
from meshlb.net.tls.openssl import OpenSsl, refusing

# Numbers of <openssl/x509_vfy.h>.
_UNSPECIFIED, _NO_LIST, _LIST_EXPIRED, _REVOKED = 1, 3, 12, 23
_UNREADABLE_NAME: Final = 53
_ABOUT_LISTS: Final = frozenset((_NO_LIST, 5, 8, 11, _LIST_EXPIRED, 15, 16, 33, 35, 36, 44, 54))
"""The errors for a list that is missing, out of date, or cannot be verified."""
_NOT_YET_VALID: Final = frozenset((9, 11))
_CHECK_ALL_LISTS: Final = int(ssl.VERIFY_CRL_CHECK_CHAIN)
_CHECK_LISTS: Final = int(ssl.VERIFY_CRL_CHECK_LEAF)
_IGNORE_DATES: Final = 0x200000

_DELTA_EXTENSION, _REASON_EXTENSION, _SCOPE_EXTENSION = 140, 141, 770
"""`NID_delta_crl`, `NID_crl_reason` and `NID_issuing_distribution_point`."""
_ON_HOLD: Final = b"\x0a\x01\x06"
"""The reason `certificateHold` in DER."""
_LISTED, _REMOVED = 1, 2
"""The results of X509_CRL_get0_by_cert(3)."""

_ErrorCallback = ctypes.CFUNCTYPE(c_int, c_int, c_void_p)
_CalendarTime = c_int * 16
"""Room for a `struct tm`."""


class Verification(NamedTuple):
    """The result for one chain."""

    error: int
    """OpenSSL's number for the reason of a refusal; 0 if the chain is trusted."""
    until: float = 0.0
    """The first time at which a certificate or a revocation list may change the result."""
    reason: str = ""
    """The `error` in words."""


class Verifier:
    """The functions of OpenSSL that verify chains."""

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
        self._length = function("OPENSSL_sk_num", c_int, pointer)
        self._item = function("OPENSSL_sk_value", pointer, pointer, c_int)
        self._new_check = function("X509_STORE_CTX_new", pointer)
        self._free_check = function("X509_STORE_CTX_free", None, pointer)
        self._begin_check = function("X509_STORE_CTX_init", c_int, *[pointer] * 4)
        self._set_purpose = function("X509_STORE_CTX_set_default", c_int, pointer, c_char_p)
        self._set_flags = function("X509_STORE_CTX_set_flags", None, pointer, c_ulong)
        self._set_depth = function("X509_STORE_CTX_set_depth", None, pointer, c_int)
        self._parameters_of = function("X509_STORE_CTX_get0_param", pointer, pointer)
        self._flags_of = function("X509_VERIFY_PARAM_get_flags", c_ulong, pointer)
        self._chain_of = function("X509_STORE_CTX_get0_chain", pointer, pointer)
        self._error_of = function("X509_STORE_CTX_get_error", c_int, pointer)
        self._set_error = function("X509_STORE_CTX_set_error", None, pointer, c_int)
        self._find_lists = function("X509_STORE_CTX_get1_crls", pointer, pointer, pointer)
        self._free_list = function("X509_CRL_free", None, pointer)
        self._next_update = function("X509_CRL_get0_nextUpdate", pointer, pointer)
        self._find_entry = function("X509_CRL_get0_by_cert", c_int, pointer, pointer, pointer)
        self._find_extension = function("X509_CRL_get_ext_by_NID", c_int, pointer, c_int, c_int)
        self._extension = function("X509_CRL_get_ext", pointer, pointer, c_int)
        self._last_update = function("X509_CRL_get0_lastUpdate", pointer, pointer)
        self._find_in_entry = function("X509_REVOKED_get_ext_by_NID", c_int, pointer, c_int, c_int)
        self._entry_extension = function("X509_REVOKED_get_ext", pointer, pointer, c_int)
        self._value_of = function("X509_EXTENSION_get_data", pointer, pointer)
        self._start_of = function("ASN1_STRING_get0_data", pointer, pointer)
        self._size_of = function("ASN1_STRING_length", c_int, pointer)
        self._verify_list = function("X509_CRL_verify", c_int, pointer, pointer)
        self._key_of = function("X509_get0_pubkey", pointer, pointer)
        self._find_issuer = function("X509_STORE_CTX_get1_issuer", c_int, *[pointer] * 3)
        self._error_depth = function("X509_STORE_CTX_get_error_depth", c_int, pointer)
        self._on_errors = function("X509_STORE_CTX_set_verify_cb", None, pointer, _ErrorCallback)
        self._on_error = _ErrorCallback(refusing(self._goes_on, 0))
        self._on_later_error = _ErrorCallback(refusing(self._stays, 0))
        self._error_text = function("X509_verify_cert_error_string", c_char_p, c_long)
        self._verify = function("X509_verify_cert", c_int, pointer)
        self._clear_errors = function("ERR_clear_error", None)

    def items(self, stack: int) -> list[int]:
        """Return the content of a stack, which may be null."""
        return [self._item(stack, number) for number in range(self._length(stack))]

    def path_of(self, check: int) -> list[int]:
        """Return the certificates from the peer's own to a trusted one, after `verify`."""
        return self.items(self._chain_of(check))

    def der_of(self, certificate: int) -> bytes:
        """Return a certificate in DER."""
        encoded = ctypes.create_string_buffer(self._encode(certificate, None))
        self._encode(certificate, byref(c_void_p(ctypes.addressof(encoded))))
        return encoded.raw

    def verify_again(
        self, chain: bytes, context: ssl.SSLContext, *, ignores_dates: bool
    ) -> Verification:
        """Verify the chain of a connected peer with the CAs and lists of `context`."""
        with ExitStack() as allocated:
            allocated.callback(self._clear_errors)
            sent, check = self._new_stack(), self._new_check()
            allocated.callback(self._free_stack, sent)
            allocated.callback(self._free_check, check)
            encoded = ctypes.create_string_buffer(chain, len(chain))
            at, end = c_void_p(ctypes.addressof(encoded)), ctypes.addressof(encoded) + len(chain)
            while (left_bytes := end - (at.value or end)) > 0:
                if not (certificate := self._decode(None, byref(at), left_bytes)):
                    return Verification(_UNSPECIFIED)
                allocated.callback(self._free_certificate, certificate)
                self._push(sent, certificate)
            store = self._store_of(OpenSsl.context_of(context))
            if not (chain and check and self._begin_check(check, store, self._item(sent, 0), sent)):
                return Verification(_UNSPECIFIED)
            self._set_purpose(check, b"ssl_client")
            self._set_flags(check, int(context.verify_flags) | _IGNORE_DATES * ignores_dates)
            depth = self._depth_of(OpenSsl.context_of(context))
            if depth >= 0:  # A context without a limit reports -1.
                self._set_depth(check, depth)
            return self.verify(check, is_connected=True)

    def verify(self, check: int, *, is_connected: bool = False) -> Verification:
        """Run a `check` that is set up, and leave the reason of a refusal in it."""
        found = self._judge(check, is_connected)
        self._set_error(check, found.error)
        self._clear_errors()
        return (
            found._replace(reason=self._error_text(found.error).decode()) if found.error else found
        )

    def _judge(self, check: int, is_connected: bool) -> Verification:
        now = time.time()
        flags = self._flags_of(self._parameters_of(check))
        if flags & _CHECK_LISTS:
            self._set_flags(check, _CHECK_ALL_LISTS)
            self._on_errors(check, self._on_error)
        if is_connected:
            self._on_errors(check, self._on_later_error)
        if self._verify(check) != 1:
            return Verification(self._error_of(check) or _UNSPECIFIED)
        chain = self.path_of(check)
        if not has_readable_names(self.der_of(chain[0])):
            return Verification(_UNREADABLE_NAME)
        ends = [self._seconds(self._not_after(each)) for each in chain]
        if flags & _CHECK_LISTS:
            path = self._with_trusted_issuers(check, chain)
            for depth, (certificate, issuer) in enumerate(pairwise(path)):
                lists = self._lists_for(check, certificate)
                if self._is_revoked(certificate, issuer, lists):
                    return Verification(_REVOKED)
                complete = [each for each in lists if not self._is_delta(each)]
                changes = [*self._changes(complete, now)]
                if complete != lists and not changes and depth < len(chain) - 1:
                    return Verification(_LIST_EXPIRED if complete else _NO_LIST)
                ends += changes
        return Verification(0, min(ends))

    def _goes_on(self, is_good: int, check: int) -> int:
        """Ignore CRL errors for the trust anchor, which is not part of the path (RFC 5280 6.1)."""
        if is_good:
            return 1
        is_last = 0 < self._error_depth(check) == self._length(self._chain_of(check)) - 1
        return bool(is_last and self._error_of(check) in _ABOUT_LISTS)

    def _stays(self, is_good: int, check: int) -> int:
        """Like `_goes_on`, but allow "not yet valid": a late clock must not disconnect peers."""
        return self._goes_on(is_good, check) or self._error_of(check) in _NOT_YET_VALID

    def _with_trusted_issuers(self, check: int, chain: list[int]) -> list[int]:
        """Return `chain`, continued with the CAs that the store has above its last one.

        The last item is only there as an issuer: a root once more, or 0 if it is not known.
        """
        path = list(chain)
        issuer = c_void_p()
        while self._find_issuer(byref(issuer), check, path[-1]) == 1:
            self._free_certificate(issuer)  # The store keeps it.
            if not issuer.value or issuer.value in path:
                return [*path, issuer.value or 0]
            path.append(issuer.value)
        return [*path, 0]

    def _is_revoked(self, certificate: int, issuer: int, lists: list[int]) -> bool:
        """Return whether a list names a certificate, except for a hold that has been lifted."""
        entry = c_void_p()
        for each in lists:
            is_listed = self._find_entry(each, byref(entry), certificate) == _LISTED
            if is_listed and self._is_signed(each, issuer):
                at = self._find_in_entry(entry, _REASON_EXTENSION, -1)
                if self._content(self._entry_extension(entry, at)) != _ON_HOLD or not any(
                    self._lifts_hold(other, each, certificate) and self._is_signed(other, issuer)
                    for other in lists
                ):
                    return True
        return False

    def _lifts_hold(self, later: int, holding: int, certificate: int) -> bool:
        """Return whether a list ends the hold that is in another one (RFC 5280 6.3.3 i to k)."""
        held_at, lifted_at = (self._seconds(self._last_update(each)) for each in (holding, later))
        if not held_at < lifted_at <= time.time() or self._scope(later) != self._scope(holding):
            return False
        found = self._find_entry(later, None, certificate)
        return bool(found == _REMOVED if self._is_delta(later) else found != _LISTED)

    def _scope(self, revocations: int) -> bytes:
        at = self._find_extension(revocations, _SCOPE_EXTENSION, -1)
        return self._content(self._extension(revocations, at))

    def _content(self, extension: int | None) -> bytes:
        if not extension:
            return b""
        value = self._value_of(extension)
        return ctypes.string_at(self._start_of(value), self._size_of(value))

    def _is_signed(self, revocations: int, issuer: int) -> bool:
        """Return whether a list is from `issuer`; if that is not known, the list is believed."""
        return not issuer or self._verify_list(revocations, self._key_of(issuer)) == 1

    def _is_delta(self, revocations: int) -> bool:
        return bool(self._find_extension(revocations, _DELTA_EXTENSION, -1) >= 0)

    def _lists_for(self, check: int, certificate: int) -> list[int]:
        """Return the lists that have the name of a certificate's issuer; the store keeps them."""
        stack = self._find_lists(check, self._issuer_name(certificate))
        lists = self.items(stack)
        for each in lists:
            self._free_list(each)
        self._free_stack(stack)
        return lists

    def _changes(self, lists: Iterable[int], now: float) -> Iterator[float]:
        """Yield when the lists expire, except for those that were too old to be used."""
        for each in lists:
            ends = self._seconds(self._next_update(each))
            if ends > now - 2:  # OpenSSL counts whole seconds, on a coarser clock.
                yield ends

    def _seconds(self, moment: int | None) -> float:
        """Convert an `ASN1_TIME` to Unix time; infinity if it is missing, 0 if unreadable."""
        if not moment:
            return math.inf
        parts = _CalendarTime()
        if self._read_time(moment, parts) != 1:
            return 0.0
        second, minute, hour, day, month, year = parts[:6]
        return calendar.timegm((year + 1900, month + 1, day, hour, minute, second))
