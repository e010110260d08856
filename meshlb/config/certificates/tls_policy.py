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
from typing import Any, Final, NamedTuple, TypeVar

TLS_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
"""TLS versions by their names in the configuration."""

SERVER_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The ciphers of TLS 1.2 that a node accepts: forward secrecy and authenticated encryption."""

CLIENT_CIPHERS: Final = "HIGH:!aNULL:!eNULL:!AESCCM8"
"""The most that meshlb offers to servers, which may be old, if Python and the machine do too."""

SAFE_SECURITY_LEVEL: Final = 2
"""OpenSSL's level that refuses RSA keys below 2,048 bits, and signatures with SHA-1."""

_GET_MIN_VERSION: Final = 130
"""SSL_CTRL_GET_MIN_PROTO_VERSION of <openssl/ssl.h>."""

Context = TypeVar("Context", bound=ssl.SSLContext)


class _Policy(NamedTuple):
    ciphers: frozenset[str]
    min_version: int
    security_level: int


class TlsParams(NamedTuple):
    """What meshlb and the machine both allow; `ciphers` is an OpenSSL cipher string."""

    ciphers: str
    versions: tuple[ssl.TLSVersion, ...]


def restricted(context: Context, min_version: str = "1.2", *, to_node: bool = False) -> Context:
    """Apply `allowed_params` to a new context and return it; `ValueError` if nothing is allowed.

    Set `to_node` for a link between nodes: both ends get a server's parameters, at a safe level.
    """
    is_server = to_node or context.protocol == ssl.PROTOCOL_TLS_SERVER
    params = allowed_params(min_version, is_server=is_server)
    context.set_ciphers(_with_level(params.ciphers, to_node=to_node))
    context.minimum_version, context.maximum_version = params.versions[0], params.versions[-1]
    return context


def trial_context(*, to_node: bool = False) -> ssl.SSLContext:
    """Return a throwaway context for testing whether a certificate is strong enough."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers(_with_level(CLIENT_CIPHERS, to_node=to_node))
    return context


@functools.cache
def allowed_params(min_version: str = "1.2", *, is_server: bool) -> TlsParams:
    """Return what a server or a client may use.

    Raises:
        ValueError: the machine's policy leaves nothing.
    """
    policy = _machine_policy()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    of_python = context.get_ciphers()
    context.set_ciphers(own := SERVER_CIPHERS if is_server else CLIENT_CIPHERS)
    both = policy.ciphers & {c["name"] for c in context.get_ciphers() if c["protocol"] != "TLSv1.3"}
    ciphers = ":".join(each["name"] for each in of_python if each["name"] in both)
    has_suites = any(each["protocol"] == "TLSv1.3" for each in of_python)
    lowest = max(policy.min_version, TLS_VERSIONS[min_version])
    versions = tuple(
        version
        for version, has_ciphers, switch in (
            (ssl.TLSVersion.TLSv1_2, bool(ciphers), ssl.OP_NO_TLSv1_2),
            (ssl.TLSVersion.TLSv1_3, has_suites, ssl.OP_NO_TLSv1_3),
        )
        if has_ciphers and not context.options & switch
        if version >= lowest and not 0 < context.maximum_version < version
    )
    if not versions:
        older = f", or 1.2 with one of {own}" if min_version == "1.2" else ""
        raise ValueError(
            f"expected a cipher of TLS 1.3{older}, but this machine's policy allows none; change"
            " that in openssl.cnf, or with `update-crypto-policies`"
        )
    # OpenSSL refuses an empty list, even if TLS 1.2 is off.
    return TlsParams(_with_level(ciphers or own), versions)


@functools.cache
def security_level() -> int:
    """Return the machine's level; lowering it may be the only way to talk to an old device.

    A Python that sets its own level overrides a lower one, which may just be OpenSSL's default.
    """
    of_python = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).security_level
    return max(of_python, _machine_policy().security_level)


def _with_level(ciphers: str, *, to_node: bool = False) -> str:
    """Append the security level to a cipher string, in which the last level applies."""
    return f"{ciphers}:@SECLEVEL={max(security_level(), SAFE_SECURITY_LEVEL if to_node else 0)}"


@functools.cache
def _machine_policy() -> _Policy:
    """Return the policy; if OpenSSL cannot be called directly, what Python has left of it."""
    with suppress(OSError, AttributeError):
        return _ask_openssl(ctypes.PyDLL(getattr(sys.modules["_ssl"], "__file__", None)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    names = frozenset(each["name"] for each in context.get_ciphers())
    return _Policy(names, context.minimum_version, context.security_level)


def _ask_openssl(library: ctypes.PyDLL) -> _Policy:
    def call(result: Any, name: str, *arguments: object) -> Any:
        function = getattr(library, name)
        function.restype = result
        found = function(*arguments)
        return c_void_p(found) if result is c_void_p else found

    context = call(c_void_p, "SSL_CTX_new", call(c_void_p, "TLS_method"))
    call(None, "ERR_clear_error")  # A line of the policy that OpenSSL ignores leaves an error.
    if not context:
        raise OSError("OpenSSL cannot make a context")
    try:
        stack = call(c_void_p, "SSL_CTX_get_ciphers", context)
        count = call(c_int, "OPENSSL_sk_num", stack)
        ciphers = (call(c_void_p, "OPENSSL_sk_value", stack, index) for index in range(count))
        return _Policy(
            frozenset(call(c_char_p, "SSL_CIPHER_get_name", each).decode() for each in ciphers),
            call(c_long, "SSL_CTX_ctrl", context, _GET_MIN_VERSION, c_long(0), None),
            call(c_int, "SSL_CTX_get_security_level", context),
        )
    finally:
        call(None, "SSL_CTX_free", context)
