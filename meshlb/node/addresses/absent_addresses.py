"""Reports the addresses that a node has bound, but that its machine does not have now.

A machine gets some addresses late: by DHCP, from a VPN, when a port gets its link, or after IPv6
duplicate address detection. Their sockets are bound like those at floating addresses, so the kernel
serves them once they appear. No node can tell such an address from a mistyped one.
"""

import math
from collections.abc import Callable
from typing import Final

import structlog
import trio

from meshlb.config import Settings
from meshlb.net.sockets.binds import missing_addresses
from meshlb.net.sockets.tcp import NO_SUCH_ADDRESS

FRESH_S: Final = 1.0
"""How long the kernel's answer is used, because each DNS query needs it."""

log = structlog.get_logger()


class AbsentAddresses:
    """Asks the kernel on demand, and logs each change."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        """Look for the first time; `settings` returns those in force."""
        self._settings, self._stale_at = settings, -math.inf
        self._hosts: tuple[str, ...] = ()
        self.hosts()

    def hosts(self) -> tuple[str, ...]:
        """Return the absent addresses, without floating ones."""
        if (now := trio.current_time()) >= self._stale_at:
            self._stale_at = now + FRESH_S
            before, self._hosts = self._hosts, tuple(missing_addresses(self._settings()))
            if self._hosts != before:
                self._report()
        return self._hosts

    def why_unreachable(self) -> str:
        """Return why no listener can get clients; empty if one can."""
        if absent := self.hosts():
            hosts = {each.bind.host for each in self._settings().listeners}
            if hosts and hosts.issubset(absent):
                return f"this machine lacks the listeners' address {', '.join(sorted(hosts))}"
        return ""

    def _report(self) -> None:
        if not self._hosts:
            log.info("this machine has all addresses to listen on")
            return
        log.warning(
            "waiting until this machine has the addresses to listen on",
            missing=[*self._hosts],
            reason=f"{NO_SUCH_ADDRESS}; if it is mistyped, correct `bind`",
        )
