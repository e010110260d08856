"""The fast path forwards ordinary HTTP/1.1 exchanges from socket to socket without Python code.

The C code in `native/` implements it. If no C compiler was available when meshlb was installed, everything
goes through `http1`, `exchange` and `upstream.connection`, with the same result at three times the
cost. An exchange is ordinary if

- a client between two requests sends one complete head with load-balancer cookies that this process
  knows on its route (`known_sessions`); its body is forwarded as it arrives;
- the backend of that session has room, and an idle plain-text connection or accepts one at once;
- the backend takes all of the request's body at once, and does not answer before its end;
- the first read of the response has its complete head, which states where the response ends and
  brings the client no newer cookie; its body is forwarded as it arrives, so it is not compressed;
- the client takes all of that at once.

Everything else is left to Python: requests with `Expect`, chunks with extensions or trailers,
`Forwarded` from a trusted proxy, any `{request_id}`, header fields of responses that use `{client}`
or the like, and, if there are several routes, paths with `%`, `/.`, `//`, `;` or a backslash. So is
an exchange that stops being ordinary: `leave` hands it to `Http1Connection.resume_exchange`, which
brings all objects into the state that they would have reached in Python. Until then, the connection
is in the phase `FAST`.

The fast path also repeats the last refusal to a client beyond its limit: see `repeated_refusals`.

There is only one definition of a valid request: the C code knows a part of the grammar of
`core.protocols.request`, and forwards the same bytes for it. `tests/properties/test_fast_path.py`
compares the two.
"""

from meshlb.native import is_compiled
from meshlb.net.reactor import Reactor


def speed_up(reactor: Reactor) -> None:
    """Let ordinary exchanges use the fast path, if it has been compiled."""
    if is_compiled():
        from meshlb.proxy._fast_path import FastPath

        reactor.install_fast_path(FastPath)
