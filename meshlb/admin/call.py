"""Gives a route's handler its request, and parses the parameters that several routes share."""

import json
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from typing import Any, Final

from starlette.requests import ClientDisconnect, Request

from meshlb.admin.confirming import ChangeQuery
from meshlb.admin.parts import AdminParts
from meshlb.admin.refusals import backend_named, bad_request, pool_named
from meshlb.errors import AdminError
from meshlb.text.digits import whole_number
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 1_000
"""The most items that a request may ask for with the parameter `limit`."""

BODY_BYTES_MAX: Final = 4_096
"""The size limit of a JSON body, unless its route has another."""


class Call:
    """One request, as the argument of a route's handler.

    Its methods raise `AdminError` for bad input.

    Attributes:
        parts: the node's components; the four that routes use most are also attributes here.
        monitor: the source of the status, findings and statistics.
        mesh: the node's access to the cluster.
        serving: the node's listeners and pools, and its workers.
        config: the configuration file, and the means to reload or push it.
        path: the parameters in the path, by name.
        parsed_body: the JSON body once it has been parsed, for the audit log.
        status: the HTTP status of the response; a handler may set it.
        change_query: what the nodes have to confirm after a change, such as that a member has left.
            A handler sets it if the pool or traffic split in the path does not say that.
        has_changed: whether the request has changed anything. A handler clears it if it knows
            that nothing has changed.
    """

    def __init__(self, parts: AdminParts, request: Request) -> None:
        self.parts = parts
        self.monitor = parts.monitor
        self.mesh = parts.mesh
        self.serving = parts.serving
        self.config = parts.config
        self.request = request
        self.path = request.path_params
        self.query = request.query_params
        self.parsed_body: dict[str, Any] = {}
        self.status = 200
        self.change_query: ChangeQuery | None = None
        self.has_changed = True

    @contextmanager
    def changing_overrides(self) -> Iterator[None]:
        """Set `has_changed` to whether the block changes the overrides that are in force."""
        before = self.mesh.overrides.values_in_force()
        try:
            yield
        except AdminError as error:
            # Another member may have refused an override that is in force here.
            error.has_changed |= self.mesh.overrides.values_in_force() != before
            raise
        self.has_changed = self.mesh.overrides.values_in_force() != before

    def pool(self) -> Pool:
        """Return the pool that the path names."""
        return pool_named(self.serving, self.path["pool"])

    def backend(self) -> tuple[Pool, Backend]:
        """Return the pool and the backend that the path names."""
        pool = self.pool()
        return pool, backend_named(pool, self.path["backend"])

    def flag(self, name: str) -> bool:
        """Return whether a parameter of the query is `true`."""
        value = self.query.get(name, "false")
        if value not in ("true", "false"):
            raise bad_request(f"`{name}` must be `true` or `false`")
        return value == "true"

    def filter_text(self) -> str:
        """Return the parameter `match` in lower case: the text that listed items must contain."""
        return self.query.get("match", "").lower()

    def limit(self) -> int | None:
        """Return how many items of a list are wanted; None if the request does not say."""
        text = self.query.get("limit")
        limit = None if text is None else whole_number(text, at_least=1, at_most=LIMIT_MAX)
        if text is not None and limit is None:
            raise bad_request(f"`limit` must be a number from 1 to {LIMIT_MAX}")
        return limit

    async def json_body(self, bytes_max: int = BODY_BYTES_MAX) -> dict[str, Any]:
        """Return the JSON object that the request carries."""
        try:
            body = json.loads(await self.read_body(bytes_max))
        except ValueError, RecursionError:
            raise bad_request("the body is not valid JSON") from None
        if not isinstance(body, dict):
            raise bad_request("the body is not a JSON object")
        self.parsed_body = dict(body)  # Routes remove the keys that they have checked.
        return body

    async def read_body(self, bytes_max: int) -> bytes:
        """Return the body of the request; raise `AdminError` if it exceeds `bytes_max`."""
        too_large = AdminError(413, "too_large", f"the body must have at most {bytes_max} bytes")
        announced = self.request.headers.get("content-length")
        if announced is not None and whole_number(announced, at_most=bytes_max) is None:
            raise too_large
        content = bytearray()
        try:
            async with aclosing(self.request.stream()) as chunks:
                async for chunk in chunks:
                    content += chunk
                    if len(content) > bytes_max:
                        raise too_large
        except ClientDisconnect:
            raise bad_request("the body is incomplete") from None
        return bytes(content)
