"""Loads the fast path: C code that forwards ordinary exchanges from socket to socket.

The code is in `native/`. It serves clients and backends of HTTP/1.1 and HTTP/2, with and without
TLS. If no C compiler was available when meshlb was installed, everything goes through `http1`,
`http2`, `exchange` and `upstream.connections`, with the same result at a higher cost.

- `plan` compiles each route into a plan: a list of `steps` that the C code runs.
- Steps read properties of the exchange (`facts`). For a decision, C calls back into Python. The
  result is stored in `decision_cache`, under all facts that it depends on. For requests without a
  session key, `prepared_picks` chooses backends in advance.
- Python serves a request whose session moves, or that waits for a file or a login, and one that
  this node answers itself. It also gets the syntax that C does not parse: a head that arrives in
  pieces, `Expect`, upgrades to other protocols than WebSocket, and chunks with extensions.
- An exchange that C cannot finish goes to `resume_exchange` of its connection, which brings all
  objects into the state that they would have reached in Python; see `fast_path_handoff`.

The fast path also accepts clients, drives their TLS handshakes, and relays tunnels and UDP flows.
Most of these have no Python objects; see `net.native_clients`.

There is only one definition of a valid request: the C code knows a part of the grammar of
`core.protocols`, and forwards the same bytes for it. The fuzzers `tests/fuzz/fast_*.py` compare the
two.
"""

from functools import cache
from types import ModuleType

from meshlb.native import is_compiled
from meshlb.net.reactor import Reactor
from meshlb.net.tls.channel import TlsChannel, direct_openssl
from meshlb.net.tls.openssl import NativeTlsCallbacks


def enable_fast_path(reactor: Reactor) -> None:
    """Let ordinary exchanges use the fast path, if it has been compiled."""
    if is_compiled():
        from meshlb.proxy._fast_path import FastPath

        reactor.install_fast_path(FastPath)


def enable_fast_path_for_tls(channel: TlsChannel) -> None:
    """Let the fast path read and write the TLS records of `channel`, in place of `ssl`."""
    c_module = _c_module_with_openssl()
    if c_module is not None:
        channel.records = c_module.TlsRecords(channel.tls, channel.fileno())


def tls_callbacks() -> NativeTlsCallbacks | None:
    """Return the C code's OpenSSL callbacks for handshakes; None if it cannot use OpenSSL."""
    c_module = _c_module_with_openssl()
    return None if c_module is None else NativeTlsCallbacks(*c_module.tls_callbacks())


@cache
def _c_module_with_openssl() -> ModuleType | None:
    """Return the C module, bound to OpenSSL; None if that module or OpenSSL 3 is missing."""
    openssl = direct_openssl() if is_compiled() else None
    if openssl is None:
        return None
    from meshlb.proxy import _fast_path

    _fast_path.use_openssl(openssl.address_of)
    return _fast_path
