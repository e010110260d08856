"""Talks to the API server of Kubernetes: lists, watches, patches, creates and deletes objects.

This handles credentials, paging and errors for objects of any kind. See
https://kubernetes.io/docs/reference/using-api/api-concepts/.
"""

import json
import os
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, TypeVar

import httpx
import trio

from meshlb import __version__
from meshlb.config.loader import read_token
from meshlb.config.schema import KubernetesSettings
from meshlb.errors import MeshlbError
from meshlb.files.disk_threads import in_own_thread
from meshlb.kubernetes.json_streams import EventStream, ListStream
from meshlb.model import Address

Object = Mapping[str, Any]
Kept = TypeVar("Kept")

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")

PAGE_OBJECTS: Final = 500
"""The number of objects in one page of a list, as kubectl asks for."""

CONNECT_S_MAX: Final = 5.0
ANSWER_S_MAX: Final = 30.0
"""How long the API server may take to accept a connection, and to answer."""

WATCH_S: Final = 60
"""The server is asked to end each watch after 1 to 2 times this; a longer silence is a failure."""

RETRY_AFTER_S_MAX: Final = 120
"""The longest pause that the server can ask for; a wrong value must not end all updates."""

PAGE_RETRIES_MAX: Final = 10
"""How often a list asks for a page again after `Retry-After`, as client-go does. Then it fails."""

REASON_CHARACTERS_MAX: Final = 500
"""How much of the server's reason is shown; a webhook can send any text."""

_UNREADABLE: Final = (ValueError, LookupError, TypeError, AttributeError)
"""The errors that parsing a malformed response raises."""


class ApiError(MeshlbError):
    """A request to the API server has failed.

    Attributes:
        status: the status of its answer; 0 if there was none.
        retry_after_s: how long it has asked clients to wait; 0 if it has not.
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
        """Read nothing yet, and open no connection."""
        self.url = (settings.api or _url_in_pod()).rstrip("/")
        self._token_file = settings.token_file or SERVICE_ACCOUNT / "token"
        self._ca_file = settings.ca_file or (None if settings.api else SERVICE_ACCOUNT / "ca.crt")
        self._client: httpx.AsyncClient | None = None
        self._reading = trio.Lock()

    async def aclose(self) -> None:
        """Close all connections; a later request opens new ones."""
        client = self._client
        self._client = None
        if client is not None:
            await client.aclose()

    async def list(
        self, path: str, query: Mapping[str, str], keep: Callable[[Object], Kept]
    ) -> tuple[Sequence[Kept], str]:
        """Return `keep(object)` for each object of a collection, and the list's resourceVersion."""
        kept: list[Kept] = []
        paging = {"limit": str(PAGE_OBJECTS)}
        retries = 0
        while True:
            try:
                more, version = await self._page(
                    path, {**query, **paging}, lambda each: kept.append(keep(each))
                )
            except ApiError as error:
                retries += 1
                if "continue" not in paging or retries > PAGE_RETRIES_MAX:
                    raise
                if error.status == HTTPStatus.GONE:
                    # The paging token has expired and could expire again, so list without paging.
                    kept.clear()
                    paging = {}
                elif not error.retry_after_s:
                    raise
                await trio.sleep(error.retry_after_s)
                continue
            if not more:
                return kept, version
            paging["continue"] = more

    async def _page(
        self, path: str, params: Mapping[str, str], take: Callable[[Object], None]
    ) -> tuple[str, str]:
        """Pass each object to `take`; return the token for the next page, and the version."""
        page = ListStream()
        async with self._request("GET", path, params=params) as response:
            await _read(response, page.feed, take)
            for each in page.finish():
                take(each)
            metadata = page.fields["metadata"]
            return metadata.get("continue") or "", str(metadata["resourceVersion"])

    async def watch(
        self,
        path: str,
        query: Mapping[str, str],
        version: str,
        take: Callable[[str, Object], None],
        accepted: Callable[[], None],
    ) -> None:
        """Pass the type and object of each event after `version` to `take`, until the watch ends.

        `accepted` is called when the server has accepted the request. The next watch begins at the
        version of the last event. If the server has forgotten it, that watch fails with status 410,
        and the caller has to list again.
        """
        lasts_s = random.randrange(WATCH_S, 2 * WATCH_S)
        params = {"watch": "1", "allowWatchBookmarks": "true", "resourceVersion": version}
        params |= {**query, "timeoutSeconds": str(lasts_s)}
        timeout = httpx.Timeout(lasts_s + CONNECT_S_MAX, connect=CONNECT_S_MAX)

        def hear(event: Object) -> None:
            if event["type"] == "ERROR":
                raise _refusal(event["object"], event["object"].get("code", 0))
            take(event["type"], event["object"])

        async with self._request("GET", path, params=params, timeout=timeout) as response:
            accepted()
            await _read(response, EventStream().feed, hear)

    async def patch(self, path: str, changes: Object) -> Object:
        """Merge `changes` into an object (RFC 7386), and return the result.

        If `changes` has an outdated `resourceVersion`, the request fails with status 409.
        """
        merges = {"Content-Type": "application/merge-patch+json"}
        async with self._request("PATCH", path, json=changes, headers=merges) as response:
            return dict(json.loads(await response.aread()))

    async def delete(self, path: str, *, uid: str) -> None:
        """Delete an object, unless another one has taken its name."""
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
        """Yield a successful response; errors in reading it become an `ApiError` too."""
        async with self._reading:
            client, token = await in_own_thread(lambda: (self._connect(), self._token()))
        fields = {**(headers or {}), "Authorization": f"Bearer {token}"}
        try:
            async with client.stream(
                method, self.url + path, headers=fields, **options
            ) as response:
                if not response.is_success:
                    status = _status_in(await response.aread())
                    asked = response.headers.get("Retry-After", "")
                    raise _refusal(status, response.status_code, asked)
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            reason = str(error) or type(error).__name__
            raise ApiError(f"cannot reach the API server at {self.url}: {reason}") from error
        except _UNREADABLE as error:
            reason = f"expected a Kubernetes API at {self.url}, but cannot read its answer"
            raise ApiError(f"{reason}: {error!r}") from error

    def _token(self) -> str:
        try:
            return read_token(self._token_file)
        except ValueError as error:
            raise ApiError(f"cannot read the token: {error}; see `kubernetes.token_file`") from None

    def _connect(self) -> httpx.AsyncClient:
        if self._client is None:
            if not self.url:
                raise ApiError(
                    "this node does not run in a pod; set `api`, `token_file` and `ca_file` in"
                    " [kubernetes]"
                )
            from meshlb.config.certificates.loading import trusting

            try:
                trust = trusting(self._ca_file)
            except ValueError as error:
                raise ApiError(f"{error}; see `kubernetes.ca_file`") from None
            self._client = httpx.AsyncClient(
                verify=trust,
                trust_env=False,
                headers={
                    "User-Agent": f"meshlb/{__version__}",
                    "Accept": "application/json",
                    "Accept-Encoding": "identity",  # One compressed piece may hold megabytes.
                },
                timeout=httpx.Timeout(ANSWER_S_MAX, connect=CONNECT_S_MAX),
                limits=httpx.Limits(max_connections=None),  # Each watch has its own.
            )
        return self._client


def timestamp() -> str:
    """Return the current time in Kubernetes' format, such as `2026-01-31T12:00:00Z`."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def _read(
    response: httpx.Response,
    feed: Callable[[bytes], Iterator[Object]],
    take: Callable[[Object], None],
) -> None:
    """Pass each object that `feed` finds in the body to `take`; other tasks run between pieces."""
    failure = None
    # httpx closes its nested generators only if the exception comes from within them.
    with trio.CancelScope() as scope:
        async for piece in response.aiter_bytes():
            try:
                for each in feed(piece) if failure is None else ():
                    take(each)
            except (ApiError, *_UNREADABLE) as error:
                failure = error
                scope.cancel()
    if failure is not None:
        raise failure


def _url_in_pod() -> str:
    host, port = (os.environ.get(f"KUBERNETES_SERVICE_{each}", "") for each in ("HOST", "PORT"))
    return f"https://{Address(host, int(port))}" if host and port.isdecimal() else ""


def _status_in(body: bytes) -> Object:
    """Return the `Status` object in an error response; a proxy in between sends none."""
    try:
        status = json.loads(body)
    except ValueError:
        return {}
    return status if isinstance(status, dict) else {}


def _refusal(status: Object, code: int, retry_after: str = "") -> ApiError:
    """Return the error for a `Status` object, and the `Retry-After` field that came with it."""
    message = str(status.get("message") or "no reason given")[:REASON_CHARACTERS_MAX]
    reason = f"the API server answered {code}: {message}"
    if code == HTTPStatus.UNAUTHORIZED:
        reason += "; the token is invalid or has expired"
    elif code == HTTPStatus.FORBIDDEN and " cannot " in message and "webhook" not in message:
        reason += "; add that to the role of the service account"
    details = status.get("details")
    details = details if isinstance(details, dict) else {}
    asked = (retry_after, str(details.get("retryAfterSeconds")))
    asked_s = max((float(each) for each in asked if each.isdecimal()), default=0.0)
    causes = [each.get("reason", "") for each in details.get("causes") or ()]
    return ApiError(reason, code, min(asked_s, RETRY_AFTER_S_MAX), causes)
