"""Lists the trusted proxies that write `Forwarded` to a listener without `client_header`.

Such a listener reads `X-Forwarded-For`, which these proxies pass on as their clients send it. So
none of their clients is known until the operator sets the option.

Spec: protocol/security.md, "Clients that are not known".
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from meshlb.bounded import keep_newest

PROXIES_MAX: Final = 8_192
"""The most proxies that are listed; beyond it, the one that was seen longest ago is dropped."""

QUIET_S: Final = 900.0
"""How long a proxy stays listed after it has last sent `Forwarded` alone, whatever else it sends.

Time alone never ends a listing, because an idle proxy still writes the same header.
"""

REFRESH_S: Final = 60.0
"""How often other processes are told that a listed proxy still sends `Forwarded` alone."""

Sighting = tuple[str, bytes, bytes]
"""The name of a listener, the address of a proxy, and the header that it has sent alone."""

FORWARDED: Final = b"forwarded"
X_FORWARDED_FOR: Final = b"x-forwarded-for"


class ForwardedGuard:
    """The listed proxies of all listeners of one process.

    A worker sends its sightings to the main process, which passes them on to all workers.

    Attributes:
        added_count: how often the list has changed, which tells when to save it.
    """

    def __init__(self, now: Callable[[], float], on_change: Callable[[], None]) -> None:
        """Start with an empty list; `on_change` is called when a proxy joins or leaves it."""
        self._now = now
        self._on_change = on_change
        self._seen_at: dict[tuple[str, bytes], float] = {}
        self._unreported: dict[tuple[str, bytes], bytes] = {}
        self.added_count = 0

    def has_any(self, listener: str, proxies: Iterable[bytes]) -> bool:
        """Return whether one of the `proxies` is listed."""
        return bool(self._seen_at) and any((listener, each) in self._seen_at for each in proxies)

    def has_listener(self, listener: str) -> bool:
        """Return whether any proxy of `listener` is listed."""
        return any(name == listener for name, _ in self._seen_at)

    def observe(self, listener: str, proxy: bytes, header: bytes) -> None:
        """Record that `proxy` has named a client in `header`, and not in the other one."""
        key = listener, bytes(proxy)  # A `TlsClient` would keep its certificate alive.
        if key in self._seen_at:
            is_news = self._now() - self._seen_at[key] >= (
                REFRESH_S if header == FORWARDED else QUIET_S
            )
        else:
            is_news = header == FORWARDED
        if is_news:
            self.adopt([(*key, header)])
            keep_newest(self._unreported, key, header, PROXIES_MAX)

    def take_sightings(self) -> list[Sighting]:
        """Return the sightings since the last call that other processes need."""
        sightings = [(*key, header) for key, header in self._unreported.items()]
        self._unreported.clear()
        return sightings

    def adopt(self, sightings: Iterable[Sequence[Any]]) -> None:
        """Apply the sightings of another process, as if they were new."""
        for listener, proxy, header, *_ in sightings:
            key = listener, proxy
            was_listed = key in self._seen_at
            if header == FORWARDED:
                keep_newest(self._seen_at, key, self._now(), PROXIES_MAX)
            elif was_listed:
                del self._seen_at[key]
            if was_listed != (header == FORWARDED):
                self.added_count += 1
                self._on_change()

    def keep_only(self, listeners: Collection[str]) -> None:
        """Drop the proxies of all other listeners."""
        self.adopt([(*key, X_FORWARDED_FOR) for key in self._seen_at if key[0] not in listeners])

    def listed(self) -> list[tuple[str, str]]:
        """Return the listed proxies, each after the name of its listener."""
        return sorted((listener, proxy.decode()) for listener, proxy in self._seen_at)

    def as_sightings(self) -> list[Sighting]:
        """Return the sightings from which `adopt` makes the same list in another process."""
        return [(*key, FORWARDED) for key in self._seen_at]
