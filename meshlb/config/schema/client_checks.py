"""Finds the client certificate (mutual TLS) options that apply to a host on a listener.

They come from the listener's `tls.hosts`, or else from the host's site (what Kubernetes objects
configure for it), or else from the listener's `tls` itself. Both the TLS handshake and the routing
of requests look them up here, so the two cannot disagree. This module must not know the contents of
the CA files and CRLs.
"""

from pathlib import Path

from meshlb.config.schema.sites import Sites
from meshlb.config.schema.tls import ClientCheckSettings, TlsSettings
from meshlb.core.protocols.tls.names_and_tickets import ServerNames

ClientCheckParams = tuple[Path | None, Path | None, str, int]
"""The options of a `ClientCheckSettings`: CA file, CRL file, verify mode and verify depth.

Hosts whose options are equal may share a client connection.
"""


def client_check_params(settings: ClientCheckSettings) -> ClientCheckParams:
    """Return the client certificate options of `settings`, as a tuple that can be compared."""
    return (
        settings.client_ca,
        settings.client_crl,
        settings.client_verify,
        settings.client_verify_depth,
    )


class ClientChecksByHost:
    """The client certificate options of one listener, by host.

    An instance is false if no host has options of its own.
    """

    def __init__(self, tls: TlsSettings, sites: Sites) -> None:
        """Index the options in `tls.hosts`, and those of the `sites` that have their own."""
        self._tls = tls
        self._sites = sites
        self._from_tls_hosts = ServerNames(
            {name: host for host in tls.hosts for name in host.names}
        )
        self.from_sites = {
            key: site.client_check for key, site in sites.non_simple.items() if site.client_check
        }
        """The options of the sites that have their own, by the key that `Sites.best_match` returns.
        """

    def __bool__(self) -> bool:
        return bool(self._tls.hosts or self.from_sites)

    def find(self, host: bytes) -> ClientCheckSettings:
        """Return the options for a requested host or SNI name in lower case, which may be empty."""
        name = host.decode("latin-1")
        found: ClientCheckSettings | None = self._from_tls_hosts.find(name)
        if found is None and self.from_sites:
            site_key = self._sites.best_match(name)
            if site_key is not None:
                found = self.from_sites.get(site_key)
        return found or self._tls

    def differ(self, host: bytes, other_host: bytes) -> bool:
        """Return whether two hosts have different client certificate options."""
        return client_check_params(self.find(host)) != client_check_params(self.find(other_host))
