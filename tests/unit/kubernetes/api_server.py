"""Fake API servers that list and watch objects, or refuse to."""

import json
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.kubernetes.api import Api
from meshlb.kubernetes.gateway.objects import (
    Fault,
    GatewayFindings,
    ObjectId,
    RouteFindings,
    RouteParent,
)
from meshlb.kubernetes.ingresses import IngressFindings
from meshlb.kubernetes.kinds import HTTP_ROUTES, INGRESSES, Name, gateway_scopes
from meshlb.kubernetes.mirror import Mirror, WatchScope
from meshlb.kubernetes.reports import IngressReports
from tests.tasks import running_tasks

Answer = Callable[[httpx.Request], Awaitable[httpx.Response | None]]
OWN, NAME = "meshlb.io/gateway", Name("shop", "app")
PLACES = [(INGRESSES, ""), *gateway_scopes(())]


def refusal(code: int, retry_after: str = "", **details: Any) -> httpx.Response:
    status = {"code": code, "message": "refused", "details": details}
    return httpx.Response(code, json=status, headers={"Retry-After": retry_after})


def events(*lines: Any, then: Exception | None = None) -> httpx.Response:
    async def body() -> AsyncIterator[bytes]:
        for each in lines:
            yield each if isinstance(each, bytes) else json.dumps(each).encode() + b"\n"
        if then is not None:
            raise then
        await trio.sleep_forever()

    return httpx.Response(200, content=body())


class FakeApiServer(Api):
    """An API server with these Ingress objects, one on each page; `answer` overrides it."""

    def __init__(self, folder: Path, names: str = "a/app b/app") -> None:
        (token := folder / "token").write_text("token")
        self.settings = KubernetesSettings.model_construct(
            api="https://api.test", token_file=token, status_addresses=("192.0.2.1",)
        )
        super().__init__(self.settings)
        self.names = [Name(*each.split("/")) for each in names.split()]
        self.answer: Answer | None = None
        self.asked: list[tuple[float, httpx.Request]] = []
        self.written: set[str] = set()
        self._transport = httpx.AsyncClient(transport=httpx.MockTransport(self._serve))

    def _ensure_client(self) -> httpx.AsyncClient:
        return self._transport

    async def _serve(self, request: httpx.Request) -> httpx.Response:
        self.asked.append((trio.current_time(), request))
        if self.answer is not None and (response := await self.answer(request)) is not None:
            return response
        path, query = request.url.path, request.url.params
        if request.method != "GET":
            self.written.add(path.partition("/namespaces/")[2])
            return httpx.Response(200, json={})
        if "watch" in query:
            return events()
        names = [n for n in self.names if "namespaces" not in path or f"/{n.namespace}/" in path]
        start = int(query.get("continue", 0))
        end = start + 1 if "limit" in query and len(names) < 9 else len(names)
        born = {"uid": "1", "creationTimestamp": "2026"}
        items = [{"metadata": each._asdict() | born, "spec": {}} for each in names[start:end]]
        metadata = {"resourceVersion": "1", "continue": str(end) if end < len(names) else ""}
        return httpx.Response(200, json={"metadata": metadata, "items": items})

    def refuse(self, part: str, response: Callable[[], httpx.Response | None]) -> None:
        """Answer the requests whose URL contains `part`."""

        async def answer(request: httpx.Request) -> httpx.Response | None:
            return response() if part in str(request.url) else None

        self.answer = answer

    def times(self, part: str) -> list[float]:
        return [at for at, request in self.asked if part in str(request.url)]


async def is_ready(mirror: Mirror, places: list[WatchScope]) -> bool:
    with trio.move_on_after(20) as scope:
        await mirror.wait_for(places)
    return not scope.cancelled_caught


class GatewayServer(FakeApiServer):
    """Has at most one object of each kind, and refuses the URLs that contain a key of `refused`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.settings = self.settings.model_copy(update={"gateway_controller": OWN})
        self.folder, self.answer = folder, self._answer
        self.objects, self.refused, self.watches = {}, {}, {}
        self.admit = lambda status: status
        self.findings = IngressFindings()
        self.put("httproutes")

    def put(self, plural: str, generation: int = 1, **parts: dict) -> dict:
        old = self.objects.get(plural, {"metadata": {"resourceVersion": "0"}, "status": {}})
        version = str(int(old["metadata"]["resourceVersion"]) + 1)
        metadata = {"uid": "1", "creationTimestamp": "2026", "generation": generation}
        metadata |= {**NAME._asdict(), "resourceVersion": version}
        new = self.objects[plural] = {**old, "metadata": metadata, **parts}
        if plural in self.watches:
            line = json.dumps({"type": "MODIFIED", "object": new}) + "\n"
            self.watches[plural].send_nowait(line.encode())
        return new

    async def _answer(self, request: httpx.Request) -> httpx.Response | None:
        for part, code in self.refused.items():
            if part in str(request.url):
                return refusal(code)
        plural = request.url.path.removesuffix("/app/status").rpartition("/")[2]
        if request.method == "PATCH":
            patch = json.loads(request.content)
            if (status := self.admit(patch["status"])) is None:
                return refusal(422)
            old = self.objects[plural]
            if not patch.get("metadata", {}).items() <= old["metadata"].items():
                return refusal(409)
            new = self.put(plural, old["metadata"]["generation"], status=old["status"] | status)
            return httpx.Response(200, json=new)
        if "watch" in request.url.params:
            self.watches[plural], lines = trio.open_memory_channel(math.inf)
            return httpx.Response(200, content=lines)
        items = [self.objects[plural]] if plural in self.objects else []
        return httpx.Response(200, json={"metadata": {"resourceVersion": "1"}, "items": items})

    @property
    def parents(self) -> list[dict]:
        return self.objects["httproutes"]["status"].get("parents", [])

    async def translate(self, mirror: Mirror, **faults: Fault) -> None:
        """Report the route as accepted, and wait for the writes."""
        await trio.sleep(1)
        parent = RouteParent({"name": "ours"}, Name("shop", "ours"))
        route = RouteFindings(mirror.get(HTTP_ROUTES, NAME), (parent, parent), **faults)
        found = GatewayFindings(routes={ObjectId("HTTPRoute", NAME): route})
        self.findings, self.reports.applied_findings = IngressFindings(gateway=found), found
        await trio.sleep(40)

    @asynccontextmanager
    async def node(self, *, saves: bool = False) -> AsyncIterator[Mirror]:
        mirror = Mirror(self, self.folder / "copy" if saves else None)
        reports = self.reports = IngressReports(mirror, self.settings, "node")
        mirror.follow(PLACES)
        async with running_tasks(mirror.run) as nursery:
            nursery.start_soon(reports.run, lambda: self.findings)
            yield mirror
            assert reports.fault == ""
