"""Finds what a listener demands of the clients of a host, by its `tls` and by its sites.

Handshakes and requests both ask here, so they cannot disagree. Must not know what the files hold.
"""

from pathlib import Path

from meshlb.config.schema.sites import Sites
from meshlb.config.schema.tls import ClientCheckSettings, TlsSettings
from meshlb.core.protocols.tls.names_and_tickets import ServerNames

CheckParams = tuple[Path | None, Path | None, str, int]
"""The options of a `ClientCheckSettings`; hosts with equal ones may share connections."""


def params_of(settings: ClientCheckSettings) -> CheckParams:
    """Return the options that `settings` have about clients."""
    return (
        settings.client_ca,
        settings.client_crl,
        settings.client_verify,
        settings.client_verify_depth,
    )


class ChecksByHost:
    """The demands of one listener. It is false if all hosts have the same."""

    def __init__(self, tls: TlsSettings, sites: Sites) -> None:
        """Follow `tls`, and then those of `sites` that have demands of their own."""
        self._tls = tls
        self._sites = sites
        self._own = ServerNames({name: host for host in tls.hosts for name in host.names})
        self.of_sites = {h: s.client_check for h, s in sites.special.items() if s.client_check}

    def __bool__(self) -> bool:
        return bool(self._tls.hosts or self.of_sites)

    def find(self, host: bytes) -> ClientCheckSettings:
        """Return the demands for a host or a server name in lower case, which may be empty."""
        name = host.decode("latin-1")
        found: ClientCheckSettings | None = self._own.find(name)
        if found is None and self.of_sites and (key := self._sites.key_of(name)) is not None:
            found = self.of_sites.get(key)
        return found or self._tls

    def differ(self, one: bytes, other: bytes) -> bool:
        """Return whether two hosts have different demands."""
        return params_of(self.find(one)) != params_of(self.find(other))
