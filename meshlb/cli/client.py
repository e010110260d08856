"""The HTTP client with which commands talk to a node's admin API.

It opens one connection for each request, and turns failures into the errors of `exit_codes`.
"""

import base64
import json
import os
import socket
import ssl
import stat
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection, IncompleteRead
from pathlib import Path
from typing import Any, Final, NamedTuple, Self
from urllib.parse import quote, unquote, urlencode, urlsplit

lazy import certifi

from meshlb import __version__
from meshlb.cli import json_result
from meshlb.cli.exit_codes import (
    CommandUsageError,
    ConnectionLostError,
    NodeRefusedError,
    NodeTimeoutError,
    NodeUnreachableError,
    print_error,
)
from meshlb.net.admin_port import own_socket
from meshlb.text.host_port import in_ascii, in_brackets, split_port, with_scheme
from meshlb.text.terminal import legible, legible_json
from meshlb.version import UPGRADE_PATH, is_too_old
lazy from meshlb.config.certificates.loading import Authorities, load_certificate
lazy from meshlb.config.certificates.tls_policy import restricted

PREVIEW_PATH: Final = "/v1/configuration/preview"
"""The path for a dry run of a configuration change."""

STATUS_PATH: Final = "/v1/status"

CHANGED_HEADER: Final = "Meshlb-Changed"
"""The header in which a node says whether a request has changed anything; 0.10.0 sends none."""

TIMEOUT_S: Final = 10.0
CHANGE_TIMEOUT_S: Final = 20.0
"""The time-out of a change, which also waits for slow disks and for other members to confirm."""

EXPECTED_ADDRESS_FORMS: Final = "expected http://HOST:PORT, HOST:PORT or unix:/PATH"


class _RawResponse(NamedTuple):
    """A response whose body has not been parsed."""

    status: int
    body: bytes
    has_changed: bool | None
    """The value of `CHANGED_HEADER`, or None if the response lacks it."""


class ApiResponse(dict[str, object]):
    """A JSON response. A missing field means that a program other than meshlb has sent it."""

    def __missing__(self, name: str) -> object:
        raise NodeRefusedError(f"not a meshlb admin API: its response has no `{name}`")


def client_context(*, trusts_system: bool) -> ssl.SSLContext:
    """Return a context with the ciphers and versions that meshlb and `openssl.cnf` allow.

    It accepts the same CAs as a node. `ssl.create_default_context` would refuse those without
    `keyUsage`, such as the CAs that a plain `openssl req -x509` makes.

    Raises:
        CommandUsageError: no cipher or version is left.
    """
    try:
        context = restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    except ValueError as error:
        raise CommandUsageError(str(error)) from None
    if trusts_system:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_default_certs()
    return context


class ClientTls(NamedTuple):
    """The files for a TLS connection. Without `ca`, the public CAs are trusted."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    def context(self) -> ssl.SSLContext:
        """Return a TLS context with these files; raise `CommandUsageError` if one is unusable."""
        context = client_context(trusts_system=self.ca is None)
        if self.ca is None:
            context.load_verify_locations(certifi.where())
        if self.ca or self.cert:
            try:
                if self.ca is not None:
                    Authorities(self.ca).load(context)
                if self.cert is not None:
                    load_certificate(context, self.cert, self.key)
            except ValueError as error:
                raise CommandUsageError(str(error)) from None
        return context


class _UnixConnection(HTTPConnection):
    """An HTTP connection through a Unix socket."""

    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket in place of a host."""
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class _DefaultAddressConnection(HTTPConnection):
    """An HTTP connection to the default admin address, which prefers the node's Unix socket.

    A node without an admin token opens that socket too, for root and the node's own user.
    """

    def connect(self) -> None:
        """Connect to the first Unix socket that accepts, or else by TCP."""
        for path in own_socket.candidate_paths():
            self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self.sock.settimeout(self.timeout)
            try:
                self.sock.connect(path)
                return
            except FileNotFoundError, ConnectionRefusedError, PermissionError:
                self.sock.close()
        super().connect()


class AdminClient:
    """A client of one node's admin API, whose `address` is a URL, `host:port` or `unix:/path`.

    Several threads may use it at once.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str | None,
        for_programs: bool = False,
        tls: ClientTls | None = None,
    ) -> None:
        """Check the address and the token, without connecting.

        Args:
            address: see the class.
            token: the admin token; None if the node needs none.
            for_programs: return responses unchanged, instead of escaping them for a terminal.
            tls: the files for TLS. If any is given, an address without a scheme uses `https://`.

        Raises:
            CommandUsageError: `address` or `token` is malformed.
            NodeUnreachableError: there is no such Unix socket.
        """
        self.address = address
        self._token = token
        self._skips_escaping = for_programs
        self._socket_path = ""
        self.is_change_incomplete = False
        """Whether the answer to any change has named members that had not applied it yet."""
        self.may_have_changed = False
        """Whether this client has requested a change that the node may have applied."""
        self._is_release_checked = False
        self._printed_warnings: set[str] = set()
        self.tls = tls or ClientTls()
        self._ssl_context: ssl.SSLContext | None = None

        scheme = "https" if any(self.tls) else "http"
        url = with_scheme(address, scheme)
        if address.startswith("unix:"):
            self._socket_path = address.removeprefix("unix:")
            if not _is_socket(self._socket_path):
                raise NodeUnreachableError(f"{address}: cannot be reached: there is no such socket")
            url = "http://localhost"
        try:
            parts = urlsplit(url)
            self._is_https = parts.scheme == "https"
            self._host = in_ascii(parts.hostname or "")
            self._port = parts.port
            self._host.encode("idna")  # This raises for a host name that cannot be looked up.
        except ValueError as error:
            raise CommandUsageError(f"--admin {address}: {error}") from None
        if parts.scheme not in ("http", "https") or not self._host:
            raise CommandUsageError(f"--admin {address}: {EXPECTED_ADDRESS_FORMS}")
        self._path_prefix = quote(parts.path.rstrip("/"), safe="/%")
        self._headers: dict[str, str | bytes] = {
            "Accept": "application/json",
            "Connection": "close",
            "User-Agent": f"meshlb/{__version__}",
        }
        if parts.username is not None:
            user = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = b"Basic " + base64.b64encode(user)
        elif token is not None:
            if not token.isprintable():
                raise CommandUsageError("the token must be one line of printable characters")
            self._headers["Authorization"] = b"Bearer " + token.encode()

    def for_new_bind_address(self, bind_address: str) -> Self | None:
        """Return a client for the same node, whose admin API is now bound to `bind_address`.

        Return None if that address cannot be reached from here, or if its port is 0 and thus
        unknown.
        """
        if bind_address.startswith("unix:"):
            return self._with_address(bind_address) if _is_socket(bind_address[5:]) else None

        host, port = split_port(bind_address)
        current_host = "127.0.0.1" if self._socket_path else self._host
        if host in ("0.0.0.0", "::"):  # The node listens on all its addresses.
            host = current_host
        elif _is_loopback(host) and not _is_loopback(current_host):
            return None  # That is the loopback interface of another machine.
        scheme = "https" if self._is_https else "http"
        return None if port == "0" else self._with_address(f"{scheme}://{in_brackets(host)}:{port}")

    def _with_address(self, address: str) -> Self:
        return type(self)(
            address, token=self._token, for_programs=self._skips_escaping, tls=self.tls
        )

    def get(self, path: str, **params: str) -> Any:
        """Send a GET request with the query `params`, and return its JSON response."""
        return self.send("GET", path, timeout_s=TIMEOUT_S, is_interim=False, **params)

    def send(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        timeout_s: float = CHANGE_TIMEOUT_S,
        is_interim: bool = False,
        **params: str,
    ) -> Any:
        """Send a request, and return its JSON response.

        A `body` of bytes is sent unchanged, and any other as JSON. `params` become the query.
        With `is_interim`, the command is about to replace this change, so warnings are ignored.

        Raises:
            NodeRefusedError: the node refused, cannot be reached, or is not a meshlb node.
        """
        if params:  # An argument may hold bytes that are not UTF-8, for example in a session key.
            path += "?" + urlencode(params, errors="surrogateescape")

        self._refuse_old_node(path)
        may_be_applied = method != "GET" and not path.startswith(PREVIEW_PATH)
        has_changed = None
        try:
            status, content, has_changed = self._exchange(method, path, body, timeout_s)
            if path.startswith(STATUS_PATH):
                self._check_release(status, content)
            return self._parse_response(status, content, warns=method != "GET" and not is_interim)
        except ConnectionLostError:
            raise  # The request may have arrived, so `may_be_applied` stays as it is.
        except NodeRefusedError as error:
            # After a time-out (which has no error code), the node may still have applied the
            # change. So it may after "undecided", which means that the cluster has lost its
            # majority during a `meshlb push`, and after an "internal" error.
            is_open = error.code in ("", "undecided", "internal")
            if not is_open or isinstance(error, NodeUnreachableError):
                may_be_applied = False
            raise
        finally:
            if may_be_applied:
                self.may_have_changed = True
            if has_changed or (has_changed is None and may_be_applied):
                json_result.note_change()

    def send_for_bytes(
        self, method: str, path: str, *, body: bytes, timeout_s: float, **params: str
    ) -> bytes:
        """Send a request that changes nothing, and return its response's body unparsed."""
        self._refuse_old_node(path)
        status, content, _ = self._exchange(method, f"{path}?{urlencode(params)}", body, timeout_s)
        if status != 200:
            self._parse_response(status, content)  # This raises the error in the response.
        return content

    def _refuse_old_node(self, path: str) -> None:
        """Check the node's release before the first request, which an old node may misread."""
        needs_check = path.startswith("/v1/") and not path.startswith(STATUS_PATH)
        if needs_check and not self._is_release_checked:
            status, content, _ = self._exchange("GET", STATUS_PATH, None, TIMEOUT_S)
            self._check_release(status, content)

    def _check_release(self, status: int, body: bytes) -> None:
        """Raise `NodeRefusedError` if this response to `STATUS_PATH` names too old a release."""
        version = ""
        with suppress(ValueError, KeyError, TypeError):  # The command's own request reports these.
            version = str(json.loads(body)["version"]) if status == 200 else ""
        if is_too_old(version):
            raise NodeRefusedError(
                f"{self.address}: the node runs meshlb {legible(version)}, which is too old;"
                f" {UPGRADE_PATH}",
                code="too_old",
            )
        self._is_release_checked = True

    def _parse_response(self, status: int, body: bytes, *, warns: bool = False) -> ApiResponse:
        """Return the JSON of a successful response, or raise `NodeRefusedError` for any other."""
        try:
            response = json.loads(body)
            if 200 <= status < 300 and isinstance(response, dict):
                if warns:
                    for warning in response.get("warnings", ()):
                        self.warn(warning)
                    # `behind` names the members that have not applied the change yet.
                    self.is_change_incomplete |= bool(response.get("behind"))
                return ApiResponse(response if self._skips_escaping else legible_json(response))
            code, message, *faults = map(legible, _parse_error_response(response))
        except ValueError, KeyError, TypeError:
            message = f"not a meshlb admin API (status {status})"
            raise NodeRefusedError(f"{self.address}: {message}") from None

        # "not_found" means that the API has no such path, so the node is too old, unless a wrong
        # path prefix in the address is the cause.
        if code == "not_found" and not self._path_prefix:
            message = f"{self.address}: the node's release is too old for this command; upgrade it"
        raise NodeRefusedError(message, code=code, faults=faults)

    def warn(self, warning: str) -> None:
        """Print a warning on stderr, unless this command has printed it before."""
        if warning not in self._printed_warnings:
            self._printed_warnings.add(warning)
            print_error(f"warning: {legible(str(warning))}")

    def get_text(self, path: str) -> str:
        """Return the response to GET `path` as text; raises the same errors as `send`."""
        status, text, _ = self._exchange("GET", path, None, TIMEOUT_S)
        if status != 200:
            raise NodeRefusedError(f"{self.address}: status {status} for {path}")
        return text.decode(errors="replace")

    def _exchange(self, method: str, path: str, body: object, timeout_s: float) -> _RawResponse:
        """Send one request on a new connection, and return the response."""
        target = self._path_prefix + path
        headers = dict(self._headers)
        content = None
        if isinstance(body, bytes):
            # The only bytes that are sent by PUT are a configuration file.
            media_subtype = "toml" if method == "PUT" else "octet-stream"
            headers["Content-Type"] = f"application/{media_subtype}"
            content = body
        elif body is not None:
            headers["Content-Type"] = "application/json"
            content = json.dumps(body).encode()

        error_class = NodeUnreachableError
        try:
            if any(self.tls) and not (self._is_https or self._socket_path):
                self._check_plain_http_is_allowed(timeout_s)
            with closing(self._new_connection(timeout_s)) as connection:
                connection.connect()
                error_class = ConnectionLostError  # From now on, the request may reach the node.
                with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                    # A node that refuses a long body answers, and closes, before reading it all.
                    connection.request(method, target, content, headers)
                response = connection.getresponse()
                changed = response.getheader(CHANGED_HEADER)
                has_changed = None if changed is None else changed != "false"
                return _RawResponse(response.status, response.read(), has_changed)
        except TimeoutError:
            raise NodeTimeoutError(f"{self.address}: no answer within {timeout_s:g} s") from None
        except (OSError, UnicodeError) as error:
            if isinstance(error, ssl.SSLError) and (explanation := _explain_tls_error(error)):
                raise NodeRefusedError(
                    f"{self.address}: {explanation}", code="tls_failed"
                ) from None
            reason = (isinstance(error, OSError) and error.strerror) or str(error)
            raise error_class(f"{self.address}: cannot be reached: {reason}") from None
        except IncompleteRead:
            raise NodeRefusedError(f"{self.address}: the response was cut off") from None
        except HTTPException:
            raise NodeRefusedError(f"{self.address}: not a meshlb admin API") from None

    def _check_plain_http_is_allowed(self, timeout_s: float) -> None:
        """Raise `NodeRefusedError` if the API requires TLS, although the address has `http://`.

        This request has no token, so that an outdated `http://` address does not reveal it.
        """
        with closing(self._new_connection(timeout_s)) as connection:
            connection.request("GET", f"{self._path_prefix}/v1/")
            if b'"tls_required"' in connection.getresponse().read():
                message = "this admin API requires TLS, so no token was sent; use https://"
                raise NodeRefusedError(f"{self.address}: {message}", code="tls_required")

    def _new_connection(self, timeout_s: float) -> HTTPConnection:
        if self._socket_path:
            return _UnixConnection(self._socket_path, timeout_s)
        if not self._is_https:
            is_default_address = f"{self._host}:{self._port}" == own_socket.DEFAULT_ADMIN_ADDRESS
            connection_class = _DefaultAddressConnection if is_default_address else HTTPConnection
            return connection_class(self._host, self._port or 80, timeout=timeout_s)
        context = self._ssl_context = self._ssl_context or self.tls.context()
        return HTTPSConnection(self._host, self._port or 443, timeout=timeout_s, context=context)


def _explain_tls_error(error: ssl.SSLError) -> str | None:
    """Return what went wrong in a handshake, and what to do; None if the connection was lost."""
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = "name the node's CA with --admin-ca"
        if "mismatch" in error.verify_message:
            remedy = "use a name that it has, or add this one to admin.tls.names"
        elif "expired" in error.verify_message or "not yet" in error.verify_message:
            remedy = "renew it, and send the node a SIGHUP"
        return f"its certificate is not trusted: {error.verify_message.rstrip('.')}; {remedy}"
    reason = (error.reason or "").lower().replace("_", " ")
    if "alert" in reason:
        return (
            f"it refused the TLS handshake: {reason.partition('alert ')[2]}; give a valid client"
            " certificate with --admin-cert and --admin-key"
        )
    if reason in ("wrong version number", "record layer failure"):
        return "it does not use TLS; use http://, or give the node an [admin.tls]"
    return None


def _is_loopback(host: str) -> bool:
    return host in ("localhost", "::1", "[::1]") or host.startswith("127.")


def _is_socket(path: str) -> bool:
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError, ValueError:
        return False


def quote_path_segment(name: str) -> str:
    """Quote a name from the command line, which may hold any bytes, for use in a path."""
    if not name:
        raise CommandUsageError("a name must not be empty")
    return quote(name, safe="", errors="surrogateescape")


def backend_path(pool: str, backend: str) -> str:
    """Return the prefix of the admin API's paths for a backend."""
    return f"/v1/pools/{quote_path_segment(pool)}/backends/{quote_path_segment(backend)}"


def state_path(pool: str, backend: str) -> str:
    """Return the path of the admin API for the state of a backend."""
    return f"{backend_path(pool, backend)}/state"


def _parse_error_response(response: Any) -> list[str]:
    """Return the code, the message and any faults (such as a file's errors) of a response."""
    error = response["error"]
    return [str(error["code"]), str(error["message"]), *map(str, error.get("faults", ()))]
