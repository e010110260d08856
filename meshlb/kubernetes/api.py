"""Talks to the API server of Kubernetes: lists, watches, patches, creates and deletes objects.

This handles credentials, paging and errors for objects of any kind. See
https://kubernetes.io/docs/reference/using-api/api-concepts/.
"""

__lazy_modules__ = ["meshlb.config.certificates.loading"]

import json
import os
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import httpx
import trio

from meshlb import __version__
from meshlb.config.certificates.loading import Authorities, trusting
from meshlb.config.loader import read_token
from meshlb.config.schema import KubernetesSettings
from meshlb.errors import MeshlbError
from meshlb.files.disk_threads import in_own_thread
from meshlb.kubernetes.json_streams import EventStream, ListStream
from meshlb.model import Address

Object = Mapping[str, Any]
"""A Kubernetes object, or a part of one, as parsed JSON."""

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")

PAGE_OBJECTS: Final = 500
"""The number of objects in one page of a list, as kubectl asks for."""

CONNECT_S_MAX: Final = 5.0
ANSWER_S_MAX: Final = 30.0
"""How long the API server may take to accept a connection, and to answer."""

WATCH_S: Final = 60
"""The shortest duration of a watch: the server is asked to end each after 1 to 2 times this.

If the server stays silent for longer than that, the watch has failed.
"""

RETRY_AFTER_S_MAX: Final = 120
"""The longest `Retry-After` that is honoured, so that a wrong value cannot stop all updates."""

PAGE_RETRIES_MAX: Final = 10
"""How often each page is requested again after `Retry-After`, as in client-go; then it fails."""

REASON_CHARACTERS_MAX: Final = 500
"""How much of the server's error message is shown; an admission webhook can send any text."""

_PARSE_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError)
"""The errors that parsing a malformed response raises."""


class ApiError(MeshlbError):
    """A request to the API server has failed.

    Attributes:
        status: the HTTP status of the response; 0 if there was no usable response.
        retry_after_s: how long the server has asked clients to wait; 0 if it has not asked.
        causes: the server's reason codes, such as `NamespaceTerminating`.
    """

    def __init__(
        self, reason: str, status: int = 0, retry_after_s: float = 0.0, causes: Sequence[str] = ()
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.retry_after_s = retry_after_s
        self.causes = causes


class Api:
    """A client of the API server.

    Each request raises `ApiError` if it fails.

    Attributes:
        url: the address of the server; empty if it is not known.
    """

    def __init__(self, settings: KubernetesSettings) -> None:
        """Use the server and credentials in `settings`, or else this pod's; do no I/O yet."""
        self.url = (settings.api or _in_cluster_url()).rstrip("/")
        self._token_file = settings.token_file or SERVICE_ACCOUNT / "token"
        self._ca_file = settings.ca_file or (None if settings.api else SERVICE_ACCOUNT / "ca.crt")
        self._client: httpx.AsyncClient | None = None
        self._ca_digests = frozenset[bytes]()
        """The fingerprints of the CAs that `_ca_file` had when `_client` was created."""
        self._credentials_lock = trio.Lock()

    async def aclose(self) -> None:
        """Close all connections; a later request opens new ones."""
        client = self._client
        self._client = None
        if client is not None:
            await client.aclose()

    async def list[Item](
        self, path: str, query: Mapping[str, str], transform: Callable[[Object], Item]
    ) -> tuple[Sequence[Item], str]:
        """List a collection page by page; return its objects and its `resourceVersion`.

        Each object goes through `transform` as it arrives, and only the result is kept in memory.
        """
        items: list[Item] = []
        paging = {"limit": str(PAGE_OBJECTS)}
        retries = 0
        while True:
            try:
                next_token, version = await self._fetch_page(
                    path, {**query, **paging}, lambda raw: items.append(transform(raw))
                )
            except ApiError as error:
                retries += 1
                # Only later pages are retried here; if the first one fails, the caller starts
                # again.
                if "continue" not in paging or retries > PAGE_RETRIES_MAX:
                    raise
                if error.status == HTTPStatus.GONE:
                    # The paging token has expired and could expire again, so list without paging.
                    items.clear()
                    paging = {}
                elif not error.retry_after_s:
                    raise
                await trio.sleep(error.retry_after_s)
                continue
            if not next_token:
                return items, version
            paging["continue"] = next_token
            retries = 0

    async def _fetch_page(
        self, path: str, params: Mapping[str, str], on_object: Callable[[Object], None]
    ) -> tuple[str, str]:
        """Pass each object of one page to `on_object`.

        Return the `continue` token for the next page (empty after the last page), and the list's
        `resourceVersion`.
        """
        page = ListStream()
        async with self._request("GET", path, params=params) as response:
            await _read_objects(response, page.feed, on_object)
            for item in page.finish():
                on_object(item)
            metadata = page.fields["metadata"]
            return metadata.get("continue") or "", str(metadata["resourceVersion"])

    async def watch(
        self,
        path: str,
        query: Mapping[str, str],
        version: str,
        on_event: Callable[[str, Object], None],
        on_accepted: Callable[[], None],
    ) -> None:
        """Call `on_event` with the type and object of each event after `version`.

        This returns when the server ends the watch. `on_accepted` is called when the server has
        accepted the request. The next watch begins at the version of the last event. If the server
        has forgotten that version, the watch fails with status 410, and the caller has to list
        again.
        """
        duration_s = random.randrange(WATCH_S, 2 * WATCH_S)
        params = {"watch": "1", "allowWatchBookmarks": "true", "resourceVersion": version}
        params |= {**query, "timeoutSeconds": str(duration_s)}
        timeout = httpx.Timeout(duration_s + CONNECT_S_MAX, connect=CONNECT_S_MAX)

        def on_raw_event(event: Object) -> None:
            if event["type"] == "ERROR":
                raise _error_from_status(event["object"], event["object"].get("code", 0))
            on_event(event["type"], event["object"])

        async with self._request("GET", path, params=params, timeout=timeout) as response:
            on_accepted()
            await _read_objects(response, EventStream().feed, on_raw_event)

    async def patch(self, path: str, changes: Object) -> Object:
        """Merge `changes` into an object (RFC 7386), and return the result.

        If `changes` has an outdated `resourceVersion`, the request fails with status 409.
        """
        headers = {"Content-Type": "application/merge-patch+json"}
        async with self._request("PATCH", path, json=changes, headers=headers) as response:
            return dict(json.loads(await response.aread()))

    async def delete(self, path: str, *, uid: str) -> None:
        """Delete the object with this `uid`, but not a newer object that has the same name."""
        async with self._request("DELETE", path, json={"preconditions": {"uid": uid}}) as response:
            await response.aread()

    async def create(self, path: str, new: Object) -> None:
        """Add an object to a collection."""
        async with self._request("POST", path, json=new) as response:
            await response.aread()

    @asynccontextmanager
    async def _request(
        self, method: str, path: str, *, headers: Mapping[str, str] | None = None, **options: Any
    ) -> AsyncIterator[httpx.Response]:
        """Send a request, and yield its 2xx response; read errors become an `ApiError` too."""
        # The token is read for each request, so that a rotated token is used at once.
        async with self._credentials_lock:
            client, token = await in_own_thread(lambda: (self._ensure_client(), self._read_token()))
        all_headers = {**(headers or {}), "Authorization": f"Bearer {token}"}
        try:
            async with client.stream(
                method, self.url + path, headers=all_headers, **options
            ) as response:
                if not response.is_success:
                    status = _parse_status(await response.aread())
                    retry_after = response.headers.get("Retry-After", "")
                    raise _error_from_status(status, response.status_code, retry_after)
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            reason = str(error)
            if isinstance(error, httpx.ConnectError):
                reason = _first_message(error)
                await self._close_if_cas_changed()
            reason = reason or type(error).__name__
            raise ApiError(f"cannot reach the API server at {self.url}: {reason}") from error
        except _PARSE_ERRORS as error:
            reason = f"expected a Kubernetes API at {self.url}, but cannot read its answer"
            raise ApiError(f"{reason}: {error!r}") from error

    async def _close_if_cas_changed(self) -> None:
        """Have the next request use the CA file's new content, if it has any that is usable.

        This also ends all watches, so it is only for a client that has failed to connect.
        """
        async with self._credentials_lock:
            digests = await in_own_thread(self._read_ca_digests)
            if digests and digests != self._ca_digests:
                await self.aclose()

    def _read_ca_digests(self) -> frozenset[bytes]:
        """Return the fingerprints of the CAs in the CA file; empty without a usable file."""
        try:
            return Authorities(self._ca_file).digests if self._ca_file else frozenset()
        except ValueError:
            return frozenset()

    def _read_token(self) -> str:
        try:
            return read_token(self._token_file)
        except ValueError as error:
            raise ApiError(f"cannot read the token: {error}; see `kubernetes.token_file`") from None

    def _ensure_client(self) -> httpx.AsyncClient:
        """Return the HTTP client; if there is none yet, create it, which reads the CA file."""
        if self._client is None:
            if not self.url:
                raise ApiError(
                    "this node does not run in a pod; set `api`, `token_file` and `ca_file` in"
                    " [kubernetes]"
                )
            self._ca_digests = self._read_ca_digests()
            try:
                # Make a TLS context that verifies the server with the CAs in this file.
                ssl_context = trusting(self._ca_file)
            except ValueError as error:
                raise ApiError(f"{error}; see `kubernetes.ca_file`") from None
            self._client = httpx.AsyncClient(
                verify=ssl_context,
                trust_env=False,
                headers={
                    "User-Agent": f"meshlb/{__version__}",
                    "Accept": "application/json",
                    # One compressed chunk could expand to megabytes, which are parsed in one go.
                    "Accept-Encoding": "identity",
                },
                timeout=httpx.Timeout(ANSWER_S_MAX, connect=CONNECT_S_MAX),
                limits=httpx.Limits(max_connections=None),  # Each watch occupies a connection.
            )
        return self._client


def timestamp() -> str:
    """Return the current time in Kubernetes' format, such as `2026-01-31T12:00:00Z`."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def _read_objects(
    response: httpx.Response,
    parse: Callable[[bytes], Iterator[Object]],
    on_object: Callable[[Object], None],
) -> None:
    """Pass each chunk of the body to `parse`, and each object that it yields to `on_object`."""
    failure = None
    # httpx closes its nested generators only if the exception comes from within them. So an error
    # is not raised in the loop: it cancels the next read, and is raised afterwards.
    with trio.CancelScope() as scope:
        async for chunk in response.aiter_bytes():
            try:
                for parsed in parse(chunk) if failure is None else ():
                    on_object(parsed)
            except (ApiError, *_PARSE_ERRORS) as error:
                failure = error
                scope.cancel()
    if failure is not None:
        raise failure


def _first_message(error: BaseException | None) -> str:
    """Return the message of `error`, or else of its cause: httpx has none for a failure of TLS."""
    while error is not None and not str(error):
        error = error.__cause__ or error.__context__
    return str(error or "")


def _in_cluster_url() -> str:
    """Return the API server's URL from the environment of a pod; empty outside a pod."""
    host, port = (os.environ.get(f"KUBERNETES_SERVICE_{suffix}", "") for suffix in ("HOST", "PORT"))
    return f"https://{Address(host, int(port))}" if host and port.isdecimal() else ""


def _parse_status(body: bytes) -> Object:
    """Return the `Status` object in an error response; empty if it has none, as from a proxy."""
    try:
        status = json.loads(body)
    except ValueError:
        return {}
    return status if isinstance(status, dict) else {}


def _error_from_status(status: Object, code: int, retry_after: str = "") -> ApiError:
    """Return the `ApiError` for a `Status` object, its HTTP status and its `Retry-After` header."""
    message = str(status.get("message") or "no reason given")[:REASON_CHARACTERS_MAX]
    reason = f"the API server answered {code}: {message}"
    if code == HTTPStatus.UNAUTHORIZED:
        reason += "; the token is invalid or has expired"
    elif code == HTTPStatus.FORBIDDEN and " cannot " in message and "webhook" not in message:
        # RBAC has denied the request ("… cannot list resource …"), not an admission webhook.
        reason += "; add that to the role of the service account"

    details = status.get("details")
    details = details if isinstance(details, dict) else {}
    # The server may ask for a pause in the header or in the body; the longer one applies.
    delays = (retry_after, str(details.get("retryAfterSeconds")))
    retry_after_s = max((float(delay) for delay in delays if delay.isdecimal()), default=0.0)
    causes = [cause.get("reason", "") for cause in details.get("causes") or ()]
    return ApiError(reason, code, min(retry_after_s, RETRY_AFTER_S_MAX), causes)
