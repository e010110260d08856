"""TLS for a client that reads in one thread while it writes in another, as `websockets.sync` does.

OpenSSL forbids that, and Python's `ssl` does not prevent it. A request that is written while the
reader handles a session ticket of TLS 1.3 can get lost, and the client then hangs for ever.
"""

import math
import select
import ssl
import threading
import time
from pathlib import Path

POLL_MS = 100
"""Closing a socket does not wake a thread that waits for it, so that thread looks again."""


class LockedTlsSocket(ssl.SSLSocket):
    """Lets one thread at a time into OpenSSL, and waits for the network outside the lock."""

    _lock = threading.Lock()

    def recv(self, *arguments):
        return self._call(super().recv, arguments)

    def send(self, *arguments):
        return self._call(super().send, arguments)

    def settimeout(self, seconds):
        with self._lock:
            super().settimeout(seconds)

    def shutdown(self, how):
        with self._lock:
            super().shutdown(how)

    def close(self):
        with self._lock:
            super().close()

    def _call(self, method, arguments):
        with self._lock:
            ends_at = time.monotonic() + (self.gettimeout() or math.inf)
        while True:
            poller = select.poll()
            with self._lock:
                timeout_s = self.gettimeout()
                super().settimeout(0)
                try:
                    return method(*arguments)
                except ssl.SSLWantReadError, BlockingIOError:
                    poller.register(self, select.POLLIN)
                except ssl.SSLWantWriteError:
                    poller.register(self, select.POLLOUT)
                finally:
                    super().settimeout(timeout_s)
            if time.monotonic() > ends_at:
                raise TimeoutError
            poller.poll(POLL_MS)


def threaded_client_context(ca: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca)
    context.sslsocket_class = LockedTlsSocket
    return context
