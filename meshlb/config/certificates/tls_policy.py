"""Restricts TLS contexts to the ciphers and versions that both meshlb and the machine allow.

OpenSSL applies the machine's policy, from `openssl.cnf`, to each new context. But most builds of
Python then replace the ciphers of TLS 1.2, the lowest version and the security level. So this
module reads these three from a context that Python has not touched. The rest of the policy, such
as the ciphers of TLS 1.3 and the curves, stays as OpenSSL has set it.
"""

import ctypes
import functools
import ssl
import sys
from contextlib import suppress
from ctypes import c_char_p, c_int, c_long, c_void_p
from typing import Any, Final, NamedTuple

TLS_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
"""TLS versions by their names in the configuration."""

SERVER_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The TLS 1.2 ciphers that a node accepts: those with forward secrecy and AEAD."""

CLIENT_CIPHERS: Final = "HIGH:!aNULL:!eNULL:!AESCCM8"
"""The TLS 1.2 ciphers that meshlb may offer as a client; the list is wide, as servers may be old.

The machine's policy narrows it further.
"""

SAFE_SECURITY_LEVEL: Final = 2
"""OpenSSL's level that refuses RSA keys below 2,048 bits, and signatures with SHA-1."""

_GET_MIN_VERSION: Final = 130
"""SSL_CTRL_GET_MIN_PROTO_VERSION of <openssl/ssl.h>."""


class _MachinePolicy(NamedTuple):
    """The parts of the machine's policy that Python replaces."""

    ciphers: tuple[str, ...]
    """OpenSSL's names, in order of preference."""
    min_version: int
    security_level: int


class TlsParams(NamedTuple):
    """The ciphers and versions that meshlb and the machine both allow.

    `ciphers` is an OpenSSL cipher string, and `versions` is in ascending order.
    """

    ciphers: str
    versions: tuple[ssl.TLSVersion, ...]


def restricted[Context: ssl.SSLContext](
    context: Context, min_version: str = "1.2", *, to_node: bool = False
) -> Context:
    """Apply `allowed_params` to a new context, and return that context.

    Set `to_node` for a connection between nodes. Both ends then use a server's ciphers, and a
    security level of at least `SAFE_SECURITY_LEVEL`.

    Raises:
        ValueError: the machine's policy allows no usable cipher or version.
    """
    is_server = to_node or context.protocol == ssl.PROTOCOL_TLS_SERVER
    params = allowed_params(min_version, is_server=is_server)
    context.set_ciphers(_with_security_level(params.ciphers, to_node=to_node))
    context.minimum_version = params.versions[0]
    context.maximum_version = params.versions[-1]
    return context


def trial_context(*, to_node: bool = False) -> ssl.SSLContext:
    """Return a throwaway context for testing whether a certificate is strong enough."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers(_with_security_level(CLIENT_CIPHERS, to_node=to_node))
    return context


@functools.cache
def allowed_params(min_version: str = "1.2", *, is_server: bool) -> TlsParams:
    """Return the ciphers and TLS versions that a server, or a client, may use.

    Raises:
        ValueError: the machine's policy allows no usable cipher or version.
    """
    policy = _machine_policy()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    # For TLS 1.2, keep the ciphers that meshlb and the machine allow, in the machine's order.
    meshlb_ciphers = SERVER_CIPHERS if is_server else CLIENT_CIPHERS
    context.set_ciphers(meshlb_ciphers)
    candidates = context.get_ciphers()
    allowed = {cipher["name"] for cipher in candidates if cipher["protocol"] != "TLSv1.3"}
    ciphers = ":".join(name for name in policy.ciphers if name in allowed)
    has_1_3_ciphers = any(cipher["protocol"] == "TLSv1.3" for cipher in candidates)

    lowest = max(policy.min_version, TLS_VERSIONS[min_version])
    versions = tuple(
        version
        for version, has_ciphers, disabled_flag in (
            (ssl.TLSVersion.TLSv1_2, bool(ciphers), ssl.OP_NO_TLSv1_2),
            (ssl.TLSVersion.TLSv1_3, has_1_3_ciphers, ssl.OP_NO_TLSv1_3),
        )
        if has_ciphers and not context.options & disabled_flag
        # `maximum_version` is negative if there is no maximum.
        if version >= lowest and not 0 < context.maximum_version < version
    )
    if not versions:
        or_1_2 = f", or 1.2 with one of {meshlb_ciphers}" if min_version == "1.2" else ""
        raise ValueError(
            f"expected a cipher of TLS 1.3{or_1_2}, but this machine's policy allows none; change"
            " that in openssl.cnf, or with `update-crypto-policies`"
        )

    # OpenSSL refuses an empty list, even if TLS 1.2 is off.
    return TlsParams(_with_security_level(ciphers or meshlb_ciphers), versions)


def security_level() -> int:
    """Return the machine's security level, which replaces the one that Python sets.

    An operator may lower it as the only way to talk to an old device.
    """
    return _machine_policy().security_level


def _with_security_level(ciphers: str, *, to_node: bool = False) -> str:
    """Append the security level to a cipher string; it overrides any earlier level there."""
    return f"{ciphers}:@SECLEVEL={max(security_level(), SAFE_SECURITY_LEVEL if to_node else 0)}"


@functools.cache
def _machine_policy() -> _MachinePolicy:
    """Return the machine's policy from `openssl.cnf`.

    If OpenSSL cannot be called directly, return the settings of a Python context instead.
    """
    with suppress(OSError, AttributeError):
        # OpenSSL's functions are found through Python's `_ssl` module, which has no file if it is
        # built into the interpreter.
        return _read_policy_from_openssl(
            ctypes.PyDLL(getattr(sys.modules["_ssl"], "__file__", None))
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    names = tuple(cipher["name"] for cipher in context.get_ciphers())
    return _MachinePolicy(names, context.minimum_version, context.security_level)


def _read_policy_from_openssl(library: ctypes.PyDLL) -> _MachinePolicy:
    """Read the policy from a new `SSL_CTX`, which Python has not changed."""

    def call(result_type: Any, name: str, *arguments: object) -> Any:
        function = getattr(library, name)
        function.restype = result_type
        result = function(*arguments)
        # ctypes returns a pointer as a plain int, which it would pass on as a 32-bit C int.
        return c_void_p(result) if result_type is c_void_p else result

    context = call(c_void_p, "SSL_CTX_new", call(c_void_p, "TLS_method"))
    call(None, "ERR_clear_error")  # A line of the policy that OpenSSL ignores leaves an error.
    if not context:
        raise OSError("OpenSSL cannot make a context")
    try:
        stack = call(c_void_p, "SSL_CTX_get_ciphers", context)
        count = call(c_int, "OPENSSL_sk_num", stack)
        ciphers = (call(c_void_p, "OPENSSL_sk_value", stack, index) for index in range(count))
        return _MachinePolicy(
            tuple(call(c_char_p, "SSL_CIPHER_get_name", cipher).decode() for cipher in ciphers),
            call(c_long, "SSL_CTX_ctrl", context, _GET_MIN_VERSION, c_long(0), None),
            call(c_int, "SSL_CTX_get_security_level", context),
        )
    finally:
        call(None, "SSL_CTX_free", context)
