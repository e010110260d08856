"""Wraps the private parts of Python's `ssl` that meshlb uses, with fallbacks to its public API.

If one private name is missing, none is used, because `ssl` has then changed in unknown ways.
"""

import functools
import socket
import ssl
import sys
import weakref
from collections.abc import Callable
from typing import Any, Final

_DER: Final = 2
"""The encoding with which `_ssl` returns a certificate in binary form."""


@functools.cache
def missing_private_names() -> tuple[str, ...]:
    """Return the private names that this Python lacks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Each key is a dotted path. Its first part is only a label for the object in the value.
    owners = {
        "SSLContext._wrap_socket": context,
        "SSLObject._sslobj": context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True),
        "_ssl._SSLSocket.get_verified_chain": (module := sys.modules.get("_ssl")),
        "_ssl._SSLSocket.shutdown": module,
        "_ssl.Certificate.get_info": module,
        "_ssl.Certificate.public_bytes": module,
    }
    return tuple(name for name, owner in owners.items() if not _has(owner, name.split(".")[1:]))


def _has(owner: object, path: list[str]) -> bool:
    """Return whether `owner` has the nested attribute whose names are in `path`."""
    return not path or (hasattr(owner, path[0]) and _has(getattr(owner, path[0]), path[1:]))


def wrap(
    context: ssl.SSLContext,
    owner: socket.socket,
    server_side: bool,
    server_name: str | None,
) -> Any:
    """Return an object that speaks TLS on the descriptor of `owner`, like an `ssl.SSLObject`."""
    if not missing_private_names():
        return context._wrap_socket(  # type: ignore[attr-defined]  # as `SSLSocket` does
            owner, server_side, server_name, owner=owner
        )
    # Fall back to the public `SSLSocket`. It takes the descriptor away from the socket that it
    # wraps, and closes the descriptor if it fails.
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    with socket.socket(type=kind, proto=0, fileno=owner.detach()) as plain:
        tls: Any = context.wrap_socket(
            plain,
            server_side=server_side,
            do_handshake_on_connect=False,
            suppress_ragged_eofs=False,
            server_hostname=server_name,
        )
    # `owner` and `tls` share the descriptor from now on, so that a connection needs no second one.
    # Only `owner` closes it.
    socket.socket.__init__(owner, type=kind, proto=0, fileno=tls.fileno())
    weakref.finalize(owner, tls.detach)
    tls.wrapped_for = weakref.ref(owner)  # For `with_owner`.
    return tls


def with_owner(callback: Callable[..., int | None]) -> Callable[..., int | None]:
    """Return an `sni_callback` that calls `callback` with the `owner` that `wrap` was given."""
    if not missing_private_names():
        return callback
    return lambda tls, name, context: callback(tls.wrapped_for(), name, context)


@functools.cache
def silence_undecodable_server_names() -> None:
    """Keep Python from printing a traceback for each client whose SNI name is not ASCII.

    Python fails such a handshake before it calls the `sni_callback`, and reports an unraisable
    exception. Any client could fill the log that way.
    """
    report = sys.unraisablehook

    def report_others(unraisable: sys.UnraisableHookArgs) -> None:
        is_undecodable = isinstance(unraisable.exc_value, UnicodeDecodeError)
        if not (is_undecodable and "servername" in (unraisable.err_msg or "")):
            report(unraisable)

    sys.unraisablehook = report_others


def shut_down(tls: Any) -> None:
    """Send close_notify like `ssl.SSLObject.unwrap`; `tls` is a result of `wrap`."""
    if missing_private_names():
        tls.unwrap()
    else:
        tls.shutdown()


def inner_object(tls: Any) -> Any:
    """Return the private `_ssl` object inside `tls`; or `tls` itself if that cannot be used."""
    return tls if missing_private_names() else getattr(tls, "_sslobj", tls)


def verified_chain(tls: Any) -> list[bytes]:
    """Return the verified certificates in DER, from the peer's to its CA; empty if unknown."""
    if missing_private_names():
        return list(tls.get_verified_chain())
    return [cert.public_bytes(_DER) for cert in inner_object(tls).get_verified_chain() or ()]


def verified_expiries(tls: Any) -> list[float]:
    """Return the Unix time at which each verified certificate expires; `[0.0]` if unknown."""
    if missing_private_names():
        return [0.0]
    chain = inner_object(tls).get_verified_chain() or ()
    try:
        return [ssl.cert_time_to_seconds(cert.get_info()["notAfter"]) for cert in chain]
    except ValueError, ssl.SSLError:  # Python cannot decode one of the names.
        return [0.0]
