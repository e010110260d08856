"""A cookie jar for the simulated users of the demo and of `meshlb drill`, which injects faults.

To the client, all nodes of a cluster are one site, whatever their addresses, so every cookie is
sent with every request. Values are not decoded or changed, because the proxy may recognise a
session by them.
"""

from collections.abc import Iterable

from meshlb.core.protocols.http.set_cookie import read_set_cookie

ROOT_PATH = b"/"


class CookieJar:
    """Stores the latest value of each cookie."""

    def __init__(self, **cookies: str) -> None:
        self._cookies = {
            (name.encode(), b"", ROOT_PATH, False): value for name, value in cookies.items()
        }
        """The values by `SetCookie.identity`: name, domain, path and whether it is partitioned."""

    def update(self, fields: Iterable[str], now: float) -> None:
        """Apply the Set-Cookie fields of a response; `now` is in Unix seconds."""
        for field in fields:
            cookie = read_set_cookie(
                field.encode(errors="surrogateescape"), now=now, default_path=ROOT_PATH
            )
            if cookie is None:
                continue
            if cookie.is_deletion:
                self._cookies.pop(cookie.identity, None)
            else:
                self._cookies[cookie.identity] = _text(cookie.value)

    @property
    def values(self) -> dict[str, str]:
        """The value of each cookie by its name; if several have the same name, the latest one."""
        return {_text(name): value for (name, *_), value in self._cookies.items()}

    @property
    def cookie_header(self) -> str:
        """The value of the Cookie field; empty if there is none to send."""
        return "; ".join(f"{_text(name)}={value}" for (name, *_), value in self._cookies.items())


def _text(content: bytes) -> str:
    return content.decode(errors="surrogateescape")
