"""The fast path forwards exchanges from socket to socket in C, by the plans that Python has made.

The code in `native/` implements it, for clients and backends of HTTP/1.1 and HTTP/2, with and
without TLS. If no C compiler was available when meshlb was installed, everything goes through
`http1`, `http2`, `exchange` and `upstream.connections`, with the same result at a higher cost.

- `plan` compiles a route into `steps`.
- Steps read `facts` about the exchange. C asks Python `questions`, and remembers the answers in
  `decision_cache`, under all facts that they depend on. `prepared_picks` has backends for requests
  without a key.
- Python carries a request whose session moves, or that waits for a file or a login, and one that
  this node answers itself. It also gets what C does not read: a head that arrives in pieces,
  `Expect`, upgrades to other protocols than WebSocket, and chunks with extensions.
- An exchange that C cannot finish goes to `resume_exchange` of its connection, which brings all
  objects into the state that they would have reached in Python; see `fast_path_handoff`.

The fast path also accepts clients, drives their TLS handshakes, and carries tunnels and flows. Most
of these have no Python objects; see `net.native_clients`.

There is only one definition of a valid request: the C code knows a part of the grammar of
`core.protocols`, and forwards the same bytes for it. The fuzzers `tests/fuzz/fast_*.py`
compare the two.
"""

from functools import cache
from types import ModuleType

from meshlb.native import is_compiled
from meshlb.net.reactor import Reactor
from meshlb.net.tls.channel import TlsChannel, openssl_of_python
from meshlb.net.tls.openssl import Callbacks


def speed_up(reactor: Reactor) -> None:
    """Let ordinary exchanges use the fast path, if it has been compiled."""
    if is_compiled():
        from meshlb.proxy._fast_path import FastPath

        reactor.install_fast_path(FastPath)


def speed_up_tls(channel: TlsChannel) -> None:
    """Let the fast path read and write the records of `channel`; see `TlsChannel.records`."""
    compiled = _with_openssl()
    if compiled is not None:
        channel.records = compiled.TlsRecords(channel.tls, channel.fileno())


def tls_callbacks() -> Callbacks | None:
    """Return the compiled callbacks for handshakes, if there are any."""
    compiled = _with_openssl()
    return None if compiled is None else Callbacks(*compiled.tls_callbacks())


@cache
def _with_openssl() -> ModuleType | None:
    """Return the C module, bound to OpenSSL; None if that module or OpenSSL 3 is missing."""
    openssl = openssl_of_python() if is_compiled() else None
    if openssl is None:
        return None
    from meshlb.proxy import _fast_path

    _fast_path.use_openssl(openssl.address_of)
    return _fast_path
