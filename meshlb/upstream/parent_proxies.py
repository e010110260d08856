"""The parent proxies of a forward proxy: their logins, their destinations, and their health.

A parent that fails a request has a cooldown: it is tried last for a while. It is probed only while
it is unreachable. If the parents are the backends of a pool, the pool's health checks apply
instead.
"""

import base64
import math
from contextlib import suppress
from typing import Final

import structlog
import trio

from meshlb.config.loader import read_credentials
from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.listener import ParentSettings
from meshlb.core.access.destinations import AllowList
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.errors import UpstreamError
from meshlb.model import Address
from meshlb.net.containment import run_once
from meshlb.net.tls.to_backends import connect

PARENT_COOLDOWN_S: Final = 30.0
"""How long a parent that has failed comes after all others. Then one request tries it again."""

PROBE_S: Final = 2.0
"""The time-out of a probe, and the shortest time between two. Only requests trigger probes."""

log = structlog.get_logger()


def parents_of(settings: ListenerSettings) -> tuple[ParentSettings, ...]:
    """Return the parent proxies of a listener, from its option `parent` or else `parents`."""
    if settings.parent is None:
        return settings.parents
    file = settings.parent_credentials_file
    return (ParentSettings.model_construct(url=settings.parent, credentials_file=file),)


def is_listed(destination: Address, entries: AllowList) -> bool:
    """Return whether one of `entries` matches `destination` literally, without a DNS look-up."""
    ip = as_ip(destination.host)
    port = destination.port
    return entries.has_name(destination.host, port) or bool(ip and entries.has_address(ip, port))


class Parent:
    """One parent proxy from a listener's settings, and whether it currently works.

    Attributes:
        authorization: the header line with which to log in, with its CRLF; empty if there is no
            login.
    """

    def __init__(self, settings: ParentSettings, listener: str) -> None:
        """Read the credentials; raise `ValueError` if their file cannot be used."""
        self.settings = settings
        self._listener = listener
        self.name = f"pool {settings.pool}" if settings.url is None else str(settings.url)
        self.authorization = b""
        if settings.credentials_file is not None:
            token = base64.b64encode(read_credentials(settings.credentials_file))
            self.authorization = b"Proxy-Authorization: Basic %b\r\n" % token
        self._destinations = AllowList(settings.to)
        self._has_failed = False
        self._cooldown_until = -math.inf
        self._next_probe_at = math.inf
        """When the next probe is due; infinite unless the parent is unreachable."""

    def serves(self, destination: Address) -> bool:
        """Return whether the parent handles `destination`: its option `to` matches, or is unset."""
        return not self.settings.to or is_listed(destination, self._destinations)

    def is_in_cooldown(self) -> bool:
        """Return whether other parents go first, because this one has failed lately."""
        # A probe is scheduled as long as the parent is unreachable.
        return self._next_probe_at < math.inf or trio.current_time() < self._cooldown_until

    def note_attempt(self) -> None:
        """Note that a request tries this parent; renew the cooldown if the parent has failed.

        That keeps other requests away while this one finds out whether the parent works again.
        """
        if self._has_failed:
            self._cooldown_until = trio.current_time() + PARENT_COOLDOWN_S

    def note_failure(self, reason: str) -> None:
        """Record a failure: the parent is tried last for `PARENT_COOLDOWN_S`."""
        if not self._has_failed:
            log.warning(
                "parent proxy is down", listener=self._listener, parent=self.name, reason=reason
            )
        self._has_failed = True
        self._cooldown_until = trio.current_time() + PARENT_COOLDOWN_S

    def note_unreachable(self, reason: str) -> None:
        """Try the parent last until a probe connects, so that no further client waits for it."""
        if self.settings.url is not None:  # Otherwise it is a pool, with its own health checks.
            self.note_failure(reason)
            self._next_probe_at = trio.current_time()

    def probe_if_due(self, nursery: trio.Nursery) -> None:
        """Find out in the background whether the parent accepts connections again."""
        if self.settings.url is not None and trio.current_time() >= self._next_probe_at:
            self._next_probe_at = trio.current_time() + PROBE_S
            nursery.start_soon(run_once, "health checks", self._probe, self.settings.url)

    async def _probe(self, address: Address) -> None:
        """End the cooldown if the parent accepts a connection."""
        with suppress(UpstreamError):
            (await connect(address, None, timeout_s=PROBE_S)).close()
            self._next_probe_at = math.inf
            self._cooldown_until = -math.inf

    def note_response(self) -> None:
        """Record that the parent works, so that it is tried in the configured order again."""
        if self._has_failed:
            log.info("parent proxy is up", listener=self._listener, parent=self.name)
        self._has_failed = False
        self._cooldown_until = -math.inf
        self._next_probe_at = math.inf
