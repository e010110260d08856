"""Makes the `requests` library use the same TLS policy and CAs as the rest of meshlb."""

import ssl
from pathlib import Path
from typing import Any

from requests import Session
from requests.adapters import HTTPAdapter
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from meshlb.config.certificates.loading import trusting
from meshlb.config.certificates.tls_policy import restricted


class PolicyAdapter(HTTPAdapter):
    """An adapter that follows the machine's TLS policy, also towards a proxy.

    The `requests` session chooses the CAs to trust.
    """

    def __init__(self) -> None:
        """Create the TLS context; raise a `ValueError` if that fails."""
        self._context = self._new_context()
        self._proxy_context: ssl.SSLContext | None = None
        super().__init__()

    def _new_context(self) -> ssl.SSLContext:
        """Return a context with only the ciphers and versions that meshlb and the machine allow."""
        return restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    def mount(self, session: Session) -> None:
        """Handle all requests of `session`; an `http://` one may pass through an HTTPS proxy."""
        session.mount("https://", self)
        session.mount("http://", self)

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        """Set up direct connections; requests calls this."""
        super().init_poolmanager(*args, ssl_context=self._context, **options)

    def proxy_manager_for(self, proxy: str, **options: Any) -> Any:
        """Set up connections through a proxy. For an HTTPS proxy, the system's CAs are trusted."""
        if proxy.lower().startswith("https") and proxy not in self.proxy_manager:
            options["proxy_ssl_context"] = self._proxy_context = self._new_context()
            self._proxy_context.load_default_certs()
        return super().proxy_manager_for(proxy, ssl_context=self._context, **options)

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Pass the CA bundle explicitly; some versions of requests omit it for a custom context."""
        verify = DEFAULT_CA_BUNDLE_PATH if verify is True else verify
        super().cert_verify(conn, url, verify, cert)
        if self._proxy_context and (conn.ca_certs or conn.ca_cert_dir):
            self._proxy_context.load_verify_locations(conn.ca_certs, conn.ca_cert_dir)


class TrustingAdapter(PolicyAdapter):
    """Trusts the CAs in a file, or else the system's, as all other connections of meshlb do.

    By default, `requests` would add the CAs that it ships with, or those in `REQUESTS_CA_BUNDLE`.
    """

    def __init__(self, ca_file: Path | None) -> None:
        """Read the file; raise a `ValueError` if it cannot be used."""
        self._ca_file = ca_file
        super().__init__()

    def _new_context(self) -> ssl.SSLContext:
        return trusting(self._ca_file)

    def build_connection_pool_key_attributes(
        self, request: Any, verify: Any, cert: Any = None
    ) -> Any:
        """Pass True for `verify`, to ignore a CA bundle that the environment names."""
        return super().build_connection_pool_key_attributes(request, True, cert)

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Add no CAs; the context verifies the server."""
