"""Makes the library requests follow the same TLS policy and CAs as the rest of meshlb."""

import ssl
from pathlib import Path
from typing import Any

from requests.adapters import HTTPAdapter
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from meshlb.config.certificates.loading import trusting
from meshlb.config.certificates.tls_policy import restricted


class PolicyAdapter(HTTPAdapter):
    """Follows the machine's TLS policy, also with a proxy; the session chooses the CAs."""

    def __init__(self) -> None:
        """Raise a `ValueError` if no context can be made."""
        self._context = self._new_context()
        self._proxy_context: ssl.SSLContext | None = None
        super().__init__()

    def _new_context(self) -> ssl.SSLContext:
        return restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    def init_poolmanager(self, *args: Any, **how: Any) -> None:
        """Set up direct connections; requests calls this."""
        super().init_poolmanager(*args, ssl_context=self._context, **how)

    def proxy_manager_for(self, proxy: str, **how: Any) -> Any:
        """Set up connections through a proxy, whose certificate may be from the system's CAs."""
        if proxy.lower().startswith("https") and proxy not in self.proxy_manager:
            how["proxy_ssl_context"] = self._proxy_context = self._new_context()
            self._proxy_context.load_default_certs()
        return super().proxy_manager_for(proxy, ssl_context=self._context, **how)

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Pass the CA bundle explicitly; some versions of requests omit it for a custom context."""
        verify = DEFAULT_CA_BUNDLE_PATH if verify is True else verify
        super().cert_verify(conn, url, verify, cert)
        if self._proxy_context and (conn.ca_certs or conn.ca_cert_dir):
            self._proxy_context.load_verify_locations(conn.ca_certs, conn.ca_cert_dir)


class TrustingAdapter(PolicyAdapter):
    """Trusts the CAs in a file, or else the system's, as all other connections of meshlb do.

    By itself, requests would add those that it ships with, or that `REQUESTS_CA_BUNDLE` names.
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
        """Ignore the file of CAs that the environment names."""
        return super().build_connection_pool_key_attributes(request, True, cert)

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Add no CAs; the context verifies the server."""
